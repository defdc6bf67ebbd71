package backup

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const day = 24 * time.Hour

// useClock gives the rig's later processes a clock that the test moves.
func (g *rig) useClock() *time.Time {
	now := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	g.template.now = func() time.Time { now = now.Add(time.Nanosecond); return now }
	return &now
}

func createScrubbed(r *Repository, n int, source Source) (Backup, error) {
	return r.Create(context.Background(), snapshotOf(n), source, CreateOptions{ScrubInterval: DefaultScrubInterval})
}

// reading returns a hook that reports the key of each read, one at a time. Even with one worker, a scan
// reads the next index beside a chunk.
func reading(note func(key string)) hook {
	var mu sync.Mutex
	return func(verb, key string, apply func()) error {
		if apply(); verb == "get" {
			mu.Lock()
			defer mu.Unlock()
			note(key)
		}
		return nil
	}
}

// decay is a volume whose repository suffers random damage.
type decay struct {
	*rig
	random  *rand.Rand
	secret  []byte
	history []sparse
	intact  map[string][]byte // the former content of the damaged objects
}

// decayChunks has two chunks in some segments, so that a patch may have several.
var decayChunks = []int64{0, 1, 300, 301, 900, 1024, 1025, 1700, 2048}

func (d *decay) backUp(changes int) Backup {
	next, n := sparse{}, len(d.history)
	if n > 0 {
		next = maps.Clone(d.history[n-1])
	}
	for _, i := range d.random.Perm(len(decayChunks))[:changes] {
		if next[decayChunks[i]] = fmt.Sprintf("chunk %d of %d", decayChunks[i], n); n > 0 && d.random.IntN(8) == 0 {
			delete(next, decayChunks[i])
		}
	}
	d.history = append(d.history, next)
	testkit.Must(open(d.t.Context(), memoryStore{memory: d.memory}, d.secret, d.template.id))
	b, err := createScrubbed(d.process(nil), n, &sparseSource{history: d.history, n: n})
	testkit.Check(d.t, err)
	return b
}

// damage spoils one of some objects. It leaves the configuration or its copy.
func (d *decay) damage(keys []string) {
	key := keys[d.random.IntN(len(keys))]
	if d.intact[key] != nil || strings.HasSuffix(key, ".json") && slices.ContainsFunc(slices.Collect(maps.Keys(d.intact)), func(other string) bool {
		return strings.HasSuffix(other, ".json")
	}) {
		return
	}
	d.intact[key] = d.objects[key]
	switch d.random.IntN(3) {
	case 0:
		flip(d.memory, key)
	case 1:
		d.objects[key] = d.objects[key][:d.random.IntN(len(d.objects[key]))]
	default:
		delete(d.objects, key)
	}
}

// pristine returns the repository as if the damage had been undone.
func (d *decay) pristine() *rig {
	g := d.fork()
	maps.Copy(g.objects, d.intact)
	return g
}

// damagedIn returns the damaged objects that a verification of the intact backup reads.
func (d *decay) damagedIn(b Backup) (keys []string) {
	testkit.Must(d.pristine().process(reading(func(key string) {
		if d.intact[key] != nil && (strings.HasPrefix(key, dataRoot) || strings.HasSuffix(key, startRecord)) {
			keys = append(keys, key)
		}
	})).Verify(d.t.Context(), b.ID, nil))
	return keys
}

var chunkPattern = regexp.MustCompile(`chunk (\d+) of`)

// chunksOf returns the chunks whose data is in an object, or in the shard of an index.
func (g *rig) chunksOf(key string, indexes bool) (chunks []int64) {
	content, _, _ := g.process(nil).read(g.t.Context(), key, maxShardIndex)
	n, ours := parseKey(key)
	if !ours || n.record != "" {
		return nil
	}
	for _, m := range chunkPattern.FindAllSubmatch(content, -1) {
		chunks = append(chunks, int64(testkit.Must(strconv.Atoi(string(m[1])))))
	}
	if chunks == nil && indexes {
		return slices.DeleteFunc(slices.Clone(decayChunks), func(chunk int64) bool { return place(chunk/shardChunks) != n.place })
	}
	return chunks
}

// expectFrugal wants a backup to have stored only the changes since its base, and the damaged data.
func (d *decay) expectFrugal(b Backup) {
	g := d.pristine()
	base := d.history[testkit.Must(g.process(nil).Get(d.t.Context(), b.Base)).TakenAt.Unix()]
	var lost []int64
	for key := range d.intact {
		lost = append(lost, g.chunksOf(key, true)...)
	}
	for _, key := range g.keys(dataRoot) {
		if n, _ := parseKey(key); n.id != idOf(b) {
			continue
		}
		for _, chunk := range g.chunksOf(key, false) {
			if base[chunk] == d.history[b.TakenAt.Unix()][chunk] && !slices.Contains(lost, chunk) {
				d.t.Errorf("backup %s has stored chunk %d again", b.ID, chunk)
			}
		}
	}
}

func (d *decay) run() {
	now, before := d.useClock(), 4+d.random.IntN(3)
	for changes := len(decayChunks); len(d.history) < before; changes = 3 {
		*now = now.Add(time.Duration(1+d.random.IntN(5)) * day)
		d.backUp(changes)
	}
	d.damage(d.keys(""))
	d.damage(d.keys(dataRoot))
	d.damage(d.keys(dataRoot))
	var newest Backup
	for range DefaultScrubInterval / (3 * day) {
		*now = now.Add(3 * day)
		newest = d.backUp(d.random.IntN(4) / 3)
	}
	expectContent(d.t, d.process(nil), newest.ID, d.history[len(d.history)-1])

	found, uses := strings.Join(d.recorded(), " "), map[string][]string{}
	for _, b := range slices.DeleteFunc(d.list(), func(b Backup) bool { return b.State != Finished }) {
		uses[b.ID] = d.damagedIn(b)
		if b.Suspect != slices.ContainsFunc(uses[b.ID], func(key string) bool { return strings.Contains(found, key) }) {
			d.t.Errorf("backup %s uses %q, and is suspect: %t; the records have %s", b.ID, uses[b.ID], b.Suspect, found)
		}
		if b.TakenAt.Unix() >= int64(before) {
			d.expectFrugal(b)
		}
	}
	for id := range uses { // a scrub does not read what only older backups use
		_, _ = d.process(nil).Verify(d.t.Context(), id, nil)
	}
	for _, b := range d.list() {
		if b.State == Finished && b.Suspect != (len(uses[b.ID]) > 0) {
			d.t.Errorf("verified backup %s uses %q, and is suspect: %t", b.ID, uses[b.ID], b.Suspect)
		}
	}
}

func TestRandomDamageHealsWithinTheInterval(t *testing.T) {
	seeds := uint64(16)
	if soak() {
		seeds = 600
	}
	for seed := *firstSeed; seed < *firstSeed+seeds && !t.Failed(); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { // repeat it with -seed
			cryptotest.SetGlobalRandom(t, seed)
			secret := [][]byte{nil, []byte(testSecret)}[seed/2%2]
			g := newRigOf(t, secret, firstFormat+int(seed%2))
			(&decay{rig: g, random: rand.New(rand.NewPCG(seed, 0)), secret: secret, intact: map[string][]byte{}}).run()
		})
	}
}

// forgetful reports no change since an earlier snapshot.
type forgetful struct{ *sparseSource }

func (s forgetful) Changes(ctx context.Context, since string, from int64) iter.Seq2[Change, error] {
	if since != "" {
		return func(func(Change, error) bool) {}
	}
	return s.sparseSource.Changes(ctx, since, from)
}

func TestScrubFindsAnOmittedChange(t *testing.T) {
	for name, changed := range map[string]sparse{
		"a write":           {0: "a", 1024: "B"},
		"a write to a hole": {0: "a", 1024: "b", 1500: "c"},
		"a new shard":       {0: "a", 1024: "b", 2049: "c"},
		"a discard":         {0: "a"},
	} {
		g, history := newRig(t, nil), []sparse{{0: "a", 1024: "b"}, changed}
		now := g.useClock()
		testkit.Must(createScrubbed(g.process(nil), 0, &sparseSource{history: history}))
		*now = now.Add(DefaultScrubInterval)
		b := testkit.Must(createScrubbed(g.process(nil), 1, forgetful{&sparseSource{history: history, n: 1}}))
		if all := g.list(); b.Base != "" || len(all) != 3 || !all[1].Suspect {
			t.Errorf("after %s, the backups are %+v", name, all)
		}
		g.checkGood(history)
	}
}

func TestScrubAcceptsWhatTheVolumeHasLost(t *testing.T) {
	g, v := newRig(t, nil), newVolume(2*chunkSize)
	now := g.useClock()
	v.write(0, 2*chunkBlocks)
	first := v.backUp(t, g.process(nil))
	*now, v.lost = now.Add(DefaultScrubInterval), Ranges{{0, blockSize}}
	b := testkit.Must(g.process(nil).Create(t.Context(), v.snapshot(), v, CreateOptions{ScrubInterval: DefaultScrubInterval}))
	if state := testkit.Must(g.process(nil).Check(t.Context(), b.ID, 0)); b.Base != first.ID || !state.Verified {
		t.Errorf("got %+v with %+v", b, state)
	}
}

func TestScrubReadsEverythingOnceInTheInterval(t *testing.T) {
	t.Parallel()
	const duration = 113 * day // a little more than four rounds
	content := sparse{}
	for chunk := int64(0); chunk < chunksIn(testSize); chunk += segmentChunks {
		content[chunk] = fmt.Sprint("chunk ", chunk, " of 0")
	}
	for _, period := range []time.Duration{time.Hour, day, 7 * day, 12 * day, 20 * day} {
		g := newRig(t, nil)
		now, source := g.useClock(), &sparseSource{history: slices.Repeat([]sparse{content}, int(duration/day)+1)}
		b := testkit.Must(createScrubbed(g.process(nil), 0, source))
		lastRead, reads, mostInARun := map[string]time.Time{}, 0, 0
		for _, key := range g.keys(dataRoot) {
			if g.chunksOf(key, false) != nil {
				lastRead[key] = *now
			}
		}
		r := g.process(reading(func(key string) {
			if !lastRead[key].IsZero() {
				lastRead[key], reads = *now, reads+1
			}
		}))
		for passed := period; passed <= duration; passed += period {
			*now = now.Add(period)
			if oldest := slices.MinFunc(slices.Collect(maps.Values(lastRead)), time.Time.Compare); now.Sub(oldest) > DefaultScrubInterval {
				t.Fatalf("every %v: a chunk is unread for %v", period, now.Sub(oldest))
			}
			before := reads
			if passed%day == 0 {
				b = testkit.Must(createScrubbed(r, int(passed/day), source))
			} else { // thousands of backups would take too long
				testkit.Check(t, r.scrub(t.Context(), testkit.Must(r.load(t.Context(), idOf(b))), source, DefaultScrubInterval, nil))
			}
			mostInARun = max(mostInARun, reads-before)
		}
		ratio := float64(reads) / float64(len(content)) * float64(DefaultScrubInterval) / float64(duration)
		even := ratio <= 1.15 && mostInARun <= 2+len(content)*int(period/day)/25
		if len(lastRead) != len(content) || ratio < 1 || !even && period <= 7*day {
			t.Errorf("every %v: an interval reads %.2f times the data, and a run up to %d chunks", period, ratio, mostInARun)
		}
	}
}

func TestWrongClockDoesNotStopTheScrub(t *testing.T) {
	now := time.Unix(1<<31, 0)
	for _, c := range []struct {
		state Scrub
		want  int64
	}{
		{Scrub{BeganAt: now.Add(365 * day), AdvancedAt: now.Add(365 * day)}, testSize},
		{Scrub{BeganAt: now.Add(time.Hour), AdvancedAt: now.Add(time.Hour)}, 0},
		{Scrub{BeganAt: now}, testSize},
	} {
		if got := c.state.dueUntil(testSize, DefaultScrubInterval, now); got != c.want {
			t.Errorf("%+v is due until %d", c.state, got)
		}
	}
}

func TestFinishScrubResumes(t *testing.T) {
	g, snapshot, ctx := newRig(t, nil), snapshotOf(0), t.Context()
	content := sparse{0: "a", scrubStep / chunkSize: "b", 2 * scrubStep / chunkSize: "c"}
	now := g.useClock()
	snapshot.Size = 2*scrubStep + chunkSize
	b := testkit.Must(g.process(nil).Create(ctx, snapshot, &sparseSource{history: []sparse{content}}, CreateOptions{}))
	*now = now.Add(day)
	expectError(t, g.process(answering("get", g.chunkKey("b"), errInjected)).FinishScrub(ctx, b.ID, nil), errInjected)
	if state := testkit.Must(g.process(nil).Check(ctx, b.ID, 0)); state.Verified || state.Offset != scrubStep {
		t.Fatalf("the interrupted scrub is at %+v", state)
	}
	verified := g.fork()
	testkit.Must(verified.process(nil).Verify(ctx, b.ID, nil))
	testkit.Check(t, g.process(answering("get", g.chunkKey("a"), errInjected)).FinishScrub(ctx, b.ID, nil))
	for _, g := range []*rig{g, verified} {
		if state := testkit.Must(g.process(nil).Check(ctx, b.ID, 0)); !state.Verified || state.Offset != 0 || now.Sub(state.BeganAt) > time.Second {
			t.Errorf("the finished scrub is at %+v", state)
		}
	}
}

// refusingChunks returns a process whose reads of the repository's present chunks fail.
func (g *rig) refusingChunks(refusal error) *Repository {
	chunks := slices.DeleteFunc(g.keys(dataRoot), func(key string) bool {
		content, _, err := g.process(nil).read(g.t.Context(), key, maxShardIndex)
		return err != nil || len(content) <= markOffset
	})
	if len(chunks) == 0 {
		g.t.Fatal("the repository has no chunk")
	}
	return g.process(func(verb, key string, apply func()) error {
		if verb == "get" && slices.Contains(chunks, key) {
			return refusal
		}
		apply()
		return nil
	})
}

func TestScrubReplacesAnObjectThatTheTargetRefuses(t *testing.T) {
	for _, refusal := range []error{block.ErrPermission, block.ErrUnavailable} {
		g := newRig(t, nil)
		now := g.useClock()
		first := testkit.Must(createScrubbed(g.process(nil), 0, sourceOf(0)))
		r := g.refusingChunks(refusal)
		*now = now.Add(DefaultScrubInterval)
		expectContent(t, r, testkit.Must(createScrubbed(r, 1, sourceOf(1))).ID, history()[1])
		if !testkit.Must(r.Get(t.Context(), first.ID)).Suspect {
			t.Errorf("after %v, the first backup is not suspect", refusal)
		}
	}
}

func TestOutageDuringTheScrubIsReportedAndFailsNoBackup(t *testing.T) {
	g := newRig(t, nil)
	now := g.useClock()
	testkit.Must(createScrubbed(g.process(nil), 0, sourceOf(0)))
	*now = now.Add(DefaultScrubInterval)
	var reported error
	options := CreateOptions{ScrubInterval: DefaultScrubInterval, ScrubFailed: func(err error) { reported = err }}
	b := testkit.Must(g.refusingChunks(block.ErrIO).Create(t.Context(), snapshotOf(1), sourceOf(1), options))
	expectError(t, reported, block.ErrIO)
	g.check(b.ID)
}
