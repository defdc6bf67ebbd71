package primary

import (
	"bufio"
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
)

var rewrite = flag.Bool("rewrite", false, "write the scripts' output into testdata; look at the diff")

// TestScripts runs testdata/*.txt against a core. A line is a verb with its arguments; the indented
// lines below it are the expected output. The verbs are in script.verb and script.planVerb.
//
// Calls to disks and to the metadata service are answered at once unless their
// kind is on hold ("hold sync"); requests that were started wait for "finish".
func TestScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatal("no scripts", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) {
			want, err := os.ReadFile(file)
			testkit.Check(t, err)
			got := runScript(t, string(want))
			if got == string(want) {
				return
			}
			if *rewrite {
				testkit.Check(t, os.WriteFile(file, []byte(got), 0o644))
				return
			}
			w, g := strings.Split(string(want), "\n"), strings.Split(got, "\n")
			for i := range min(len(w), len(g)) {
				if w[i] != g[i] {
					t.Fatalf("%s:%d:\nwant %s\ngot  %s\n(go test ./server/primary -run TestScripts -rewrite)", file, i+1, w[i], g[i])
				}
			}
			t.Fatalf("%s: %d lines wanted, %d came", file, len(w), len(g))
		})
	}
}

func runScript(t *testing.T, text string) string {
	s := &script{
		t: t, conns: map[string]*core.Conn{}, reqs: map[string]*block.Request{}, ops: map[*block.Request]*core.Op{},
		held: map[string]bool{}, names: map[*block.Request]string{}, fails: map[string][]string{},
	}
	lines := bufio.NewScanner(strings.NewReader(text))
	for lines.Scan() {
		line := lines.Text()
		if strings.HasPrefix(line, "\t") {
			continue
		}
		s.out.WriteString(line + "\n")
		if f := strings.Fields(line); len(f) > 0 && f[0] != "#" {
			s.verb(f[0], f[1:])
		}
	}
	return s.out.String()
}

type script struct {
	t     *testing.T
	out   strings.Builder
	core  *core.Core
	meta  *memMetadata
	disks memDisks
	now   time.Duration

	conns map[string]*core.Conn
	reqs  map[string]*block.Request
	names map[*block.Request]string
	ops   map[*block.Request]*core.Op // running
	held  map[string]bool
	wait  []core.Action // on hold
	fails map[string][]string

	reply  func() // delivers the result of the last command; "hold reply" delays it
	remedy core.Remedy
	quiet  bool
}

const (
	scriptExtent = 1 << 20
	scriptRun    = block.ExtentsPerGroup * scriptExtent
)

func (s *script) printf(format string, args ...any) {
	if s.quiet {
		return
	}
	s.out.WriteString("\t" + fmt.Sprintf(format, args...) + "\n")
}

// option finds key=value or a bare key among the arguments.
func option(args []string, key string) (string, bool) {
	for _, a := range args {
		if k, v, _ := strings.Cut(a, "="); k == key {
			return v, true
		}
	}
	return "", false
}

func number(args []string, key string, otherwise int64) int64 {
	v, ok := option(args, key)
	if !ok {
		return otherwise
	}
	unit := int64(1)
	for suffix, u := range map[string]int64{"k": 1 << 10, "M": 1 << 20, "run": scriptRun} {
		if t, ok := strings.CutSuffix(v, suffix); ok {
			v, unit = t, u
		}
	}
	n, err := strconv.ParseFloat(v, 64)
	if err != nil {
		panic(err)
	}
	return int64(n * float64(unit))
}

func has(args []string, key string) bool { _, ok := option(args, key); return ok }

// scriptErrors are the errors that scripts name.
var scriptErrors = map[string]error{
	"io": block.ErrIO, "corrupt": block.ErrCorrupt, "nospace": block.ErrNoSpace, "stale": block.ErrStale, "unknown": block.ErrUnknown,
	"unavailable": block.ErrUnavailable, "precondition": block.ErrPrecondition, "invalid": block.ErrInvalid, "notfound": block.ErrNotFound, "permission": block.ErrPermission,
	"moved": block.ErrMoved, "cachelost": block.ErrCacheLost, "inuse": block.ErrInUse, "shutdown": block.ErrShutdown, "readonly": block.ErrReadOnly,
	"toolarge": block.ErrTooLarge,
}

func errorName(err error) string {
	if err == nil {
		return "ok"
	}
	var names []string
	for n, e := range scriptErrors {
		if errors.Is(err, e) {
			names = append(names, n)
		}
	}
	slices.Sort(names)
	return strings.Join(names, "+")
}

// attemptOf is the attempt of a "connect". With a generation, the stream was served before.
func attemptOf(args []string) (a block.Attempt) {
	if has(args, "stream") {
		a.Stream, a.Number = id(byte(number(args, "stream", 0))), uint64(number(args, "attempt", 1))
	}
	if has(args, "generation") {
		a.Last.CacheEpoch = block.CacheEpoch(number(args, "epoch", 1))
		a.Last.Generation = block.Generation(number(args, "generation", 0))
	}
	return a
}

func diskID(name string) block.DiskID { return block.DiskID{UUID: id(name[0])} }

// disksOf are the disks of "A+B".
func disksOf(names string) (ids []block.DiskID) {
	for n := range strings.SplitSeq(names, "+") {
		ids = append(ids, diskID(n))
	}
	return ids
}

func diskName(d block.DiskID) string { return string(d.UUID[:1]) }

func volumeName(v block.VolumeID) string { return string(v.UUID[:1]) }

// verb executes one line of a script.
func (s *script) verb(verb string, args []string) {
	switch verb {
	case "volume": // [write-through] [on-full=error] [replicas=N] [runs=0:A,2:A+B] [disks=A,B] [out=B] [emptied=C]: the state of the metadata
		s.volume(args)
		return
	case "disk": // A [boot=N] [process=N] [instance=N] [unflushed[=false]] [lost=N] [arriving=N] [away[=false]] [far]
		s.disk(args[0], args[1:])
		return
	case "place": // A,B+C: where extent groups are allocated
		disks := strings.Split(args[0], ",")
		s.meta.place = func(r block.GroupIndex) []block.DiskID { return disksOf(disks[int(r)%len(disks)]) }
		return
	case "mark": // A extent:region,...: sets dirty bits
		s.mark(args)
		return
	case "fail": // call error...: the next such calls fail without effect; with "lose" they take effect
		s.fails[args[0]] = append(s.fails[args[0]], args[1:]...)
		return
	case "quietly": // verb...: hides its output
		s.quiet = true
		s.verb(args[0], args[1:])
		s.quiet = false
		return
	case "hold":
		for _, a := range args {
			s.held[a] = true
		}
		return
	case "grant": // "orderly": the previous primary handed over to this one
		var before core.Map
		if has(args, "orderly") {
			before = core.Map{Node: "n1", Generation: s.meta.m.Generation, Orderly: true}
		}
		m, err := s.meta.Grant(context.Background(), s.meta.m.Volume.ID)
		testkit.Check(s.t, err)
		s.core = core.New(block.Geometry{ExtentSize: scriptExtent}, m, s.now, before)
		s.core.CheckInvariants(func(err error) { s.t.Fatal(err) })
	case "usurp": // another server gets the grant
		if _, err := s.meta.Grant(context.Background(), s.meta.m.Volume.ID); err != nil {
			s.t.Fatal(err)
		}
		return
	case "go": // [kind]: answers held calls; [grow:A], [sync:A]: only those of one disk
		s.letGo(args)
	case "connect": // name [attachment=1] [epoch=1] [session=0] [stream=N attempt=N [generation=N]]
		cn := &core.Conn{Attachment: block.AttachmentID{UUID: id(byte(number(args, "attachment", 1)))},
			Epoch: block.CacheEpoch(number(args, "epoch", 1)), Number: block.SessionNumber(number(args, "session", 0)), Tag: args[0]}
		cn.Attempt = attemptOf(args)
		s.conns[args[0]] = cn
		s.core.Connect(cn)
	case "disconnect":
		s.core.Disconnect(s.conns[args[0]])
	case "write", "read", "trim", "zero", "flush": // conn request [at=0] [len=4k] [fua] [nohole]
		s.submit(verb, args)
	case "scatter": // conn runs=5,1,4: completes a write to each extent group in turn
		list, _ := option(args, "runs")
		for group := range strings.SplitSeq(list, ",") {
			s.verb("write", []string{args[0], "scattered", "at=" + group + "run"})
			s.verb("finish", []string{"scattered"})
		}
	case "finish": // request [part=N] [error]
		s.finish(args)
	case "attach", "detach": // attachment
		s.attach(verb, byte(number(args, "id", 1)))
	case "resize":
		s.meta.edit(func(m *core.Map) { m.Volume.WantedSize = number(args, "to", 0) })
	case "cut": // volume [revert]: requests a clone; "uncut" deletes it
		s.meta.edit(func(m *core.Map) {
			m.Clones = append(m.Clones, core.PendingClone{Volume: block.VolumeID{UUID: id(args[0][0])}, Name: args[0], Size: m.Volume.Size, Revert: slices.Contains(args, "revert")})
		})
	case "uncut":
		s.meta.edit(func(m *core.Map) {
			m.Clones = slices.DeleteFunc(slices.Clone(m.Clones), func(p core.PendingClone) bool { return p.Name == args[0] })
		})
	case "touch": // an administrator's command that changes nothing of interest
		s.meta.edit(func(*core.Map) {})
		return
	case "delete":
		s.meta.deleted = true
	case "changed":
		s.core.Changed()
	case "tick": // 30s [times=1]
		d, err := time.ParseDuration(args[0])
		testkit.Check(s.t, err)
		for range number(args, "times", 1) {
			s.now += d
			s.core.Tick(s.now)
			s.settle()
		}
	case "congested": // A: its disk or link has worked off part of a backlog
		for _, rep := range s.core.Replicas() {
			if rep.Disk == diskID(args[0]) {
				s.core.Congested(rep)
			}
		}
		return
	case "space":
		s.core.SpaceChanged()
	case "back": // A: the disk is reachable again
		s.core.DiskChanged(diskID(args[0]))
	case "hand-over":
		s.core.HandOver()
	case "give-back": // [unsynced]
		s.core.GiveBack(!has(args, "unsynced"))
	case "stop":
		s.core.Stop()
	case "equal": // whether the final sync may clear the "behind" bits
		s.printf("%v", s.core.ReplicasEqual())
		return
	case "unused": // whether the volume may be closed
		s.printf("%v", s.core.Unused())
		return
	case "look": // [at=0]: where BLOCK_STATUS of 4 KiB is asked
		s.core.Now(s.now)
		at := number(args, "at", 0)
		if p := s.core.Look(at, at+4096); p.Handle == nil {
			s.printf("data")
		} else {
			s.printf("ask %s", diskName(p.Handle.Disk()))
		}
		return
	case "wait": // the long wait that the status reports
		s.printf("%s", describeWait(s.core.Status().Wait))
		return
	case "reconnects":
		s.printf("%+v", s.core.Status().Reconnects)
		return
	case "status":
		st := s.core.Status()
		s.printf("sessions %d, in flight %d, queued %d, blocked %d, births %d, space %d, syncing %d, epoch %d, size %dM",
			st.Sessions, st.InFlight, st.Queued, st.Blocked, st.Allocations, st.Space, st.Syncing, st.CacheEpoch, st.Size>>20)
		if st.Problem != "" {
			s.printf("%s %s", st.Problem, st.Remedy)
		}
		return
	default:
		s.planVerb(verb, args)
		return
	}
	s.settle()
}

func (s *script) volume(args []string) {
	s.meta, s.disks = &memMetadata{}, memDisks{}
	s.meta.fail = func(call string) error { return s.next("fail " + call) }
	s.meta.lose = func(call string) error { return s.next("lose " + call) }
	onFull, _ := option(args, "on-full")
	size := number(args, "size", 4*scriptRun)
	s.meta.m = core.Map{Volume: core.VolumeInfo{
		ID: block.VolumeID{UUID: id(0xee)}, Name: "v", Size: size, WantedSize: size, WriteThrough: has(args, "write-through"),
		WaitWhenFull: onFull != "error", BlockSize: 4096, Replicas: int(number(args, "replicas", 1)), Version: 1, CacheEpoch: 1,
	}}
	s.attachment(1)
	list, _ := option(args, "disks")
	for d := range strings.SplitSeq(list, ",") {
		if d != "" {
			m := newReplica(diskID(d), block.Geometry{ExtentSize: scriptExtent}, 0)
			s.disks.replicas = append(s.disks.replicas, m)
		}
	}
	runs, _ := option(args, "runs")
	out, _ := option(args, "out")
	for r := range strings.SplitSeq(runs, ",") {
		if r == "" {
			continue
		}
		index, disks, _ := strings.Cut(r, ":")
		n, _ := strconv.Atoi(index)
		s.meta.m.ExtentGroups = append(s.meta.m.ExtentGroups, core.ExtentGroup{Index: block.GroupIndex(n), Disks: disksOf(disks)})
		for _, d := range disksOf(disks) {
			if !slices.ContainsFunc(s.meta.m.Replicas, func(m core.ReplicaRecord) bool { return m.Disk == d }) {
				s.meta.m.Replicas = append(s.meta.m.Replicas,
					core.ReplicaRecord{Disk: d, In: !strings.Contains(out, diskName(d)), Incarnation: s.replica(diskName(d)).incarnation})
			}
		}
	}
	if d, ok := option(args, "emptied"); ok { // a replica whose extent groups have all moved away
		s.meta.m.Replicas = append(s.meta.m.Replicas,
			core.ReplicaRecord{Disk: diskID(d), In: true, Incarnation: s.replica(d).incarnation})
	}
	s.meta.place = func(block.GroupIndex) []block.DiskID { return []block.DiskID{diskID("A")} }
}

func (s *script) attachment(n byte) {
	s.meta.m.Attachments = append(s.meta.m.Attachments,
		core.Attachment{ID: block.AttachmentID{UUID: id(n)}, Node: fmt.Sprintf("c%d", n), TokenDigest: sha256.Sum256([]byte{n})})
}

func (s *script) replica(name string) *memReplica {
	for _, m := range s.disks.replicas {
		if m.disk == diskID(name) {
			return m
		}
	}
	s.t.Fatalf("no disk %s", name)
	return nil
}

func (s *script) disk(name string, args []string) {
	m := s.replica(name)
	if has(args, "boot") {
		m.incarnation.Boot = id(byte(number(args, "boot", 0)))
	}
	if has(args, "process") {
		m.incarnation.Process = id(byte(number(args, "process", 0)))
	}
	if has(args, "instance") {
		m.incarnation.Instance = id(byte(number(args, "instance", 0)))
	}
	if v, ok := option(args, "unflushed"); ok {
		m.unflushed = v != "false"
	}
	if has(args, "arriving") {
		r := block.GroupIndex(number(args, "arriving", 0))
		m.allocated[r], m.moving[r] = true, true
	}
	if has(args, "lost") {
		m.lost = []block.ExtentIndex{block.ExtentIndex(number(args, "lost", 0))}
	}
	if v, ok := option(args, "away"); ok {
		m.available = v == "false"
	}
	m.far = m.far || has(args, "far")
}

func (s *script) mark(args []string) {
	m := s.replica(args[0])
	for r := range strings.SplitSeq(args[1], ",") {
		var x, region int64
		if _, err := fmt.Sscanf(r, "%d:%d", &x, &region); err != nil {
			s.t.Fatal(r, err)
		}
		m.mark(x*scriptExtent+region*m.geometry.RegionSize(), 1)
	}
}

// next is the next planned failure of a call, nil if there is none.
func (s *script) next(call string) error {
	kind, name, _ := strings.Cut(call, " ")
	list := s.fails[name]
	if len(list) == 0 {
		return nil
	}
	lose := strings.HasPrefix(list[0], "lost-")
	if lose != (kind == "lose") {
		return nil
	}
	s.fails[name] = list[1:]
	return scriptErrors[strings.TrimPrefix(list[0], "lost-")]
}

func (s *script) attach(verb string, n byte) {
	s.meta.edit(func(m *core.Map) {
		if verb == "attach" {
			s.attachment(n)
			return
		}
		for i := range m.Attachments {
			if m.Attachments[i].ID.UUID == id(n) {
				m.Attachments[i].Revoking = true
			}
		}
	})
}

func (s *script) submit(verb string, args []string) {
	cn, name := s.conns[args[0]], args[1]
	op := map[string]block.Op{"write": block.OpWrite, "read": block.OpRead, "trim": block.OpTrim, "zero": block.OpZero, "flush": block.OpFlush}[verb]
	r := &block.Request{Op: op, Offset: number(args, "at", 0), Length: number(args, "len", 4096), FUA: has(args, "fua"), NoHole: has(args, "nohole")}
	switch op {
	case block.OpFlush:
		r.Length = 0
	case block.OpWrite:
		r.Data = make([]byte, r.Length)
	}
	s.reqs[name], s.names[r] = r, name
	s.core.Submit(cn, r)
}

func (s *script) finish(args []string) {
	op := s.ops[s.reqs[args[0]]]
	if op == nil {
		s.t.Fatalf("%s is not running", args[0])
	}
	var err error
	for _, a := range args[1:] {
		if e, ok := scriptErrors[a]; ok {
			err = e
		}
	}
	n := len(op.IOs)
	one := int(number(args, "part", -1))
	for i := range n {
		if one < 0 || i == one {
			op.IOs[i].Err = err
			s.core.Finished(&op.IOs[i])
		}
	}
}

// settle runs the core, answering every call that is not on hold.
func (s *script) settle() {
	for {
		var o core.Output
		s.core.Now(s.now)
		s.core.Take(&o)
		if len(o.Start)+len(o.Done)+len(o.Actions) == 0 {
			return
		}
		for _, a := range o.Actions {
			s.action(a)
		}
		for _, op := range o.Start {
			s.ops[op.Req] = op
			s.printf("start %s%s", s.names[op.Req], describeIOs(op))
		}
		for _, r := range o.Done {
			delete(s.ops, r)
			s.printf("reply %s %s", s.names[r], errorName(r.Err))
		}
	}
}

func describeWait(w core.Wait) string {
	text := [...]string{"none", "replica", "flush", "lease", "metadata", "queue"}[w.Reason]
	if !w.Disk.IsZero() {
		text += " " + diskName(w.Disk)
	}
	if w.Age > 0 {
		text += fmt.Sprintf(" for %v", w.Age)
	}
	if w.Connection {
		text += ", a connection"
	}
	if w.Stuck {
		text += ", stuck"
	}
	return text
}

func describeIOs(op *core.Op) string {
	var b strings.Builder
	for _, io := range op.IOs {
		if io.Replica == nil {
			fmt.Fprintf(&b, " zeros[%dk+%dk]", io.Offset>>10, io.Length>>10)
			continue
		}
		fmt.Fprintf(&b, " %s[%dk+%dk]", diskName(io.Replica.Disk), io.Offset>>10, io.Length>>10)
		if io.Sequence > 0 {
			fmt.Fprintf(&b, "#%d", io.Sequence)
		}
	}
	return b.String()
}

// kind is an action's name for hold and go.
func kind(a core.Action) string {
	switch a := a.(type) {
	case core.SealReplica:
		return "seal"
	case core.AskLease:
		return "promise"
	case core.SyncReplica:
		return "sync"
	case core.AllocateGroups:
		return "birth"
	case core.GrowReplica:
		return "grow"
	case core.ClearDirtyBits:
		return "clear"
	case core.RestoreGroups:
		return "restore"
	case core.ReadDirtyBits:
		return "marks"
	case core.RepairRange, core.Check:
		return "equalise"
	case core.StartClone:
		return "cut"
	case core.AwaitClone:
		return "finish-cut"
	case core.Place:
		return "place"
	case core.Replace:
		return "replace"
	case core.ArriveGroups:
		return "arrive"
	case core.SettleGroups:
		return "settle"
	case core.ReportFull:
		return "full"
	case core.Send:
		return strings.TrimPrefix(fmt.Sprintf("%T", a.Command), "core.")
	case core.ReadMap:
		return "read"
	}
	return ""
}

func (s *script) action(a core.Action) {
	if k := kind(a); k != "" && s.held[k] {
		s.printf("hold %s", k)
		s.wait = append(s.wait, a)
		return
	}
	s.answer(a)
}

func (s *script) letGo(kinds []string) {
	if slices.Contains(kinds, "reply") {
		s.reply()
	}
	waiting := s.wait
	s.wait = nil
	for _, a := range waiting {
		of := ""
		switch a := a.(type) {
		case core.GrowReplica:
			of = diskName(a.Replica.Disk)
		case core.SyncReplica:
			of = diskName(a.Replica.Disk)
		case core.StartClone:
			of = diskName(a.Replica.Disk)
		case core.AwaitClone:
			of = diskName(a.Replica.Disk)
		}
		if slices.Contains(kinds, kind(a)) || slices.Contains(kinds, kind(a)+":"+of) {
			s.answer(a)
		} else {
			s.wait = append(s.wait, a)
		}
	}
	for _, k := range kinds {
		delete(s.held, k)
	}
}

// answer makes the call of an action.
func (s *script) answer(a core.Action) {
	ctx, c := context.Background(), s.core
	switch a := a.(type) {
	case core.SealReplica:
		m, err := s.disks.Replica(ctx, a.Volume, a.Replica.Disk)
		var sealed block.Sealed
		if err == nil {
			if err = s.next("fail seal"); err == nil {
				sealed, err = m.Seal(ctx, a.Seal)
			}
		}
		s.printf("seal %s born %v: %s", diskName(a.Replica.Disk), a.Seal.Allocated, errorName(err))
		c.Sealed(a.Replica, m, sealed, err)
	case core.AskLease:
		err := s.next("fail promise")
		if err != nil {
			s.printf("promise %s: %s", diskName(a.Replica.Disk), errorName(err))
		}
		c.LeaseGranted(a.Replica, err)
	case core.EndLease:
		s.printf("end promise %s", diskName(a.Handle.Disk()))
	case core.SyncReplica:
		err := s.next("fail sync")
		s.printf("sync %s: %s", diskName(a.Replica.Disk), errorName(err))
		c.Synced(a.Replica, err)
	case core.AllocateGroups:
		err := s.next("fail birth")
		s.printf("birth %s %v: %s", diskName(a.Replica.Disk), a.ExtentGroups, errorName(err))
		c.Allocated(a.Replica, err)
	case core.GrowReplica:
		err := s.next("fail grow")
		s.printf("grow %s to %dM: %s", diskName(a.Replica.Disk), a.Size>>20, errorName(err))
		c.Grown(a.Replica, err)
	case core.ClearDirtyBits:
		kinds := ""
		if !a.Equal {
			kinds = ", unflushed only"
		} else if a.Expire {
			kinds = ", by expiry"
		}
		s.printf("clear %s up to %d%s", diskName(a.Replica.Disk), a.Upto, kinds)
		c.Cleared(a.Replica, nil)
	case core.RestoreGroups:
		err := s.next("fail restore")
		s.printf("restore %s %v: %s", diskName(a.Replica.Disk), a.ExtentGroups, errorName(err))
		c.Restored(a.Replica, err)
	case core.StartClone:
		err := s.next("fail cut")
		s.printf("cut %s %v for %s@%d, %dM: %s", diskName(a.Replica.Disk), a.Clone.ExtentGroups, a.Clone.Name, a.Clone.Generation, a.Clone.Size>>20, errorName(err))
		c.CloneStarted(a, err)
	case core.AwaitClone:
		err := s.next("fail finish-cut")
		s.printf("finish %s on %s: %s", volumeName(a.Volume), diskName(a.Replica.Disk), errorName(err))
		c.CloneAwaited(a, err)
	case core.AbortClone:
		s.printf("end cut of %s on %s", volumeName(a.Volume), diskName(a.Handle.Disk()))
	case core.ReadDirtyBits:
		s.dirtyExtents(a)
	case core.RepairRange:
		s.repairRange(a)
	case core.Check:
		s.check(a)
	case core.HangUp:
		s.printf("release %s", diskName(a.Handle.Disk()))
	case core.Place:
		groups, err := s.meta.PlaceExtentGroups(ctx, s.meta.m.Volume.ID, c.Generation(), a.ExtentGroups)
		s.printf("place %v: %s", a.ExtentGroups, errorName(err))
		c.Placed(groups, err)
	case core.Send:
		v, err := s.meta.Propose(ctx, a.Fence, a.Command)
		s.printf("send %s at %d: %s", describeCommand(a.Command), a.Fence.Version, errorName(err))
		if s.reply = func() { c.Proposed(v, err) }; !s.held["reply"] {
			s.reply()
		}
	case core.ReadMap:
		m, err := s.meta.ReadMap(ctx, s.meta.m.Volume.ID)
		s.printf("read map: version %d %s", m.Volume.Version, errorName(err))
		c.MapRead(m, err)
	case core.Answer:
		s.printf("answer %s: %s", a.Conn.Tag, errorName(a.Err))
		if served := c.Info(a.Conn).Served; a.Err == nil && !served.IsZero() {
			s.printf("served in epoch %d, generation %d, as of stream %d", served.CacheEpoch, served.Generation, c.Info(a.Conn).Census.Streams)
		}
	case core.CloseConn:
		s.printf("close %s: %s", a.Conn.Tag, errorName(a.Reason))
	case core.Report:
		s.printf("event %s", a.Event.Type)
	case core.Retire:
		s.printf("retire: %s", errorName(a.Reason))
	default:
		s.answerPlan(a)
	}
}

// dirtyExtents reads the dirty bits that a script set with "mark A 0:3".
func (s *script) dirtyExtents(a core.ReadDirtyBits) {
	err := s.next("fail marks")
	var all []block.DirtyExtent
	names := ""
	for _, rep := range a.Of {
		names += " " + diskName(rep.Disk)
		list, _ := s.replica(diskName(rep.Disk)).DirtyExtents(context.Background(), s.core.Generation())
		all = repair.MergeDirtyBits(all, list)
	}
	s.printf("marks of%s: %v %s", names, all, errorName(err))
	s.core.DirtyBitsRead(a, all, a.Of[0], err)
}

// repairRange performs a repair. A failure is attributed to the target.
func (s *script) repairRange(a core.RepairRange) {
	err := s.next("fail equalise")
	if !a.Migrates() || a.Offset%scriptRun == 0 || err != nil { // one step stands for a migration
		s.printf("equalise %s from %s [%dk+%dk]#%d: %s", diskName(a.To.Disk), diskName(a.From.Disk), a.Offset>>10, a.Length>>10, a.Sequence, errorName(err))
	}
	s.core.RangeRepaired(a, a.Length, a.To, err)
}

func describeCommand(c core.Command) string {
	switch c := c.(type) {
	case core.Takeover:
		var b strings.Builder
		for _, m := range c.Replicas {
			fmt.Fprintf(&b, " %s@%d", diskName(m.Disk), m.Admitted)
			if !m.In {
				b.WriteString("(out)")
			}
		}
		if c.RaiseCacheEpoch {
			b.WriteString(" raise")
		}
		return "takeover" + b.String()
	case core.CommitExtentGroups:
		var b strings.Builder
		for _, r := range c.ExtentGroups {
			fmt.Fprintf(&b, " %d:", r.Index)
			for _, d := range r.Disks {
				b.WriteString(diskName(d))
			}
		}
		for _, m := range c.Replicas {
			fmt.Fprintf(&b, " new %s", diskName(m.Disk))
			if !m.In {
				b.WriteString("(out)")
			}
		}
		return "commit" + b.String()
	case core.MarkOut:
		if c.Full {
			return "leave " + diskName(c.Disk) + " full"
		}
		if c.Restarted {
			return "leave " + diskName(c.Disk) + " restarted"
		}
		return "leave " + diskName(c.Disk)
	case core.MarkIn:
		return "join " + diskName(c.Replica.Disk)
	case core.MoveExtentGroup:
		return fmt.Sprintf("move %d:%s", c.ExtentGroups[0], diskNames(c.Disks))
	case core.DropReplica:
		return fmt.Sprintf("drop %s from %v", diskName(c.Disk), c.ExtentGroups)
	case core.ConfirmWriteThrough:
		return "confirm write-through"
	case core.TakeClone:
		if c.Identical {
			return fmt.Sprintf("take identical %s@%d", volumeName(c.Volume), c.Generation)
		}
		return fmt.Sprintf("take %s@%d", volumeName(c.Volume), c.Generation)
	case core.FinishClone:
		return "finish " + volumeName(c.Volume)
	case core.ConfirmSize:
		return fmt.Sprintf("confirm %dM", c.Size>>20)
	case core.ConfirmDetach:
		return fmt.Sprintf("confirm detach %d", c.Attachment.UUID[0])
	}
	return "?"
}
