package rescue

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestMountsThatProveNothing(t *testing.T) {
	for option, doubted := range map[string]bool{
		"noquota": false, "rescue=usebackuproot": false,
		"norecovery": true, "noload": true, "nologreplay": true, "rescue=usebackuproot:nologreplay": true,
	} {
		mounts := []mountinfo.Mount{{ID: 1}, {ID: 7, SuperOptions: []string{"ro", option}}}
		if got := doubtIn(mounts, 7); (got != "") != doubted {
			t.Errorf("with %s, the doubt is %q", option, got)
		}
	}
	mentions(t, doubtIn(nil, 7), "unknown mount")
	mentions(t, doubtMount(t.TempDir()+"/absent"), "unknown mount")
	if got := doubtMount(t.TempDir()); got != "" {
		t.Errorf("a writable directory %s", got)
	}
}

// The log of any disk may hold a whole image, or a record that outdates the others.
func TestUnreplayedDiskProvesNothing(t *testing.T) {
	l := newLab(t, true)
	l.addDisk('d', labCluster)
	for _, doubted := range []string{"/a", "/d"} {
		d, err := open(l.mem.Crash(0), []string{"/a", "/b", "/c", "/d"}, func(path string) string {
			return map[string]string{doubted: "is unreplayed"}[path]
		})
		testkit.Check(t, err)
		if d.List()[0].Whole {
			t.Errorf("the list calls the volume whole despite %s", doubted)
		}
		r, err := d.Assemble(t.Context(), labVolume, l.output, func(int64, int64) {})
		d.Close()
		testkit.Check(t, err)
		l.verify(r, "unproven 0+3072")
		mentions(t, r.Ranges, doubted+" is unreplayed")
	}
}

func TestBlockSizeIsReported(t *testing.T) {
	l := newLab(t, true)
	l.layout.Description = (&metapb.Volume{Id: labVolume.String(), Policy: &metapb.Policy{BlockSize: 512}}).Description()
	l.record("abc")
	if got := l.rescue("abc", "").BlockSize; got != 512 {
		t.Errorf("the block size is %d", got)
	}
}
