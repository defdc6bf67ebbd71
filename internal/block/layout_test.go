package block

import (
	"encoding/binary"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// disks returns one disk for each letter.
func disks(letters string) (list []DiskID) {
	for _, c := range []byte(letters) {
		list = append(list, DiskID{UUID{c}})
	}
	return list
}

// layoutOf builds a layout with one extent group for each placement. Its replicas are in sync,
// except those in out.
func layoutOf(serial uint64, out string, placements ...string) *Layout {
	l := &Layout{Volume: VolumeID{UUID{1}}, Generation: 5, Serial: serial, Size: 1 << 40}
	for i, p := range placements {
		l.ExtentGroups = append(l.ExtentGroups, LayoutGroup{Index: GroupIndex(i), Disks: disks(p)})
		for _, d := range disks(p) {
			if l.Replica(d).Disk.IsZero() {
				l.Replicas = append(l.Replicas, LayoutReplica{Disk: d, In: !slices.Contains(disks(out), d), Admitted: 5})
			}
		}
	}
	return l
}

func richLayout() *Layout {
	l := layoutOf(9, "c", "abc", "d", "ba")
	l.Generation, l.Version, l.CacheEpoch = 1<<40, 1<<41, 3
	l.LayoutLabel = LayoutLabel{Name: "db", Snapshot: true, Encrypted: true, Description: "\x00\xff"}
	l.Replicas[2].Resyncing, l.ExtentGroups[2].Index, l.Target = true, maxGroups-1, LayoutTarget{disks("a")[0], 1, maxGroups - 1}
	return l
}

func encoded(tb testing.TB, l *Layout) []byte {
	tb.Helper()
	p, err := l.Encode()
	if err != nil {
		tb.Fatal(err)
	}
	return p
}

func TestLayoutEncoding(t *testing.T) {
	p := encoded(t, richLayout())
	if got, err := DecodeLayout(append(slices.Clone(p), "padding"...)); err != nil || !reflect.DeepEqual(got, richLayout()) {
		t.Errorf("decoded %+v, %v", got, err)
	}
	for i := range p {
		flipped := slices.Clone(p)
		flipped[i] ^= 0x10
		for _, damaged := range [][]byte{flipped, p[:i]} {
			if _, err := DecodeLayout(damaged); !errors.Is(err, ErrCorrupt) {
				t.Fatalf("damage at byte %d: %v", i, err)
			}
		}
	}
	p[16]++
	binary.LittleEndian.PutUint32(p[12:], layoutChecksum(p))
	if _, err := DecodeLayout(p); !errors.Is(err, ErrFormat) {
		t.Errorf("a newer version: %v", err)
	}
}

// Servers of 0.5.0 store the records of a newer primary during an upgrade, when no batch migrates.
func TestOnlyABatchNeedsVersion2(t *testing.T) {
	l := richLayout()
	batch := encoded(t, l)[16]
	l.Target.Last = l.Target.First
	if single := encoded(t, l)[16]; single != 1 || batch != 2 {
		t.Errorf("one group has version %d, and a batch %d", single, batch)
	}
}

func TestLayoutLimits(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Layout)
		want   error
	}{
		"unordered groups": {func(l *Layout) { slices.Reverse(l.ExtentGroups) }, ErrInvalid},
		"unknown disk":     {func(l *Layout) { l.ExtentGroups[0].Disks = disks("z") }, ErrInvalid},
		"four replicas":    {func(l *Layout) { l.ExtentGroups[0].Disks = disks("abcd") }, ErrInvalid},
		"long description": {func(l *Layout) { l.Description = strings.Repeat("x", MaxLayoutDescription+1) }, ErrTooLarge},
		"scattered groups": {func(l *Layout) {
			l.ExtentGroups = nil
			for i := range GroupIndex(MaxLayoutSize/chunkSize + 1) {
				l.ExtentGroups = append(l.ExtentGroups, LayoutGroup{Index: i * groupsPerChunk, Disks: disks("a")})
			}
		}, ErrTooLarge},
	} {
		l := richLayout()
		c.change(l)
		if _, err := l.Encode(); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// FuzzDecodeLayout repairs the checksum, so that mutations reach the decoder's other checks.
func FuzzDecodeLayout(f *testing.F) {
	f.Add(encoded(f, richLayout()))
	f.Add(encoded(f, layoutOf(1, "")))
	f.Fuzz(func(t *testing.T, p []byte) {
		if p = slices.Clone(p); len(p) >= layoutPrefix {
			binary.LittleEndian.PutUint32(p[8:], uint32(len(p)))
			binary.LittleEndian.PutUint32(p[12:], layoutChecksum(p))
		}
		l, err := DecodeLayout(p)
		if err != nil {
			return
		}
		if again, err := DecodeLayout(encoded(t, l)); err != nil || !reflect.DeepEqual(again, l) {
			t.Fatalf("%+v became %+v, %v", l, again, err)
		}
		Prove(holding(l, "ab"))
	})
}
