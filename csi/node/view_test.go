package node_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
)

func (s *stepped) BindView(id block.VolumeID, n mount.Number, target string) error {
	return s.step("bind view", func() error { return mount.NewLinux().BindView(id, n, target) })
}

func (s *stepped) ReleaseViews(id block.VolumeID) error {
	return s.step("release views", func() error { return mount.NewLinux().ReleaseViews(id) })
}

// wantViews checks how many read-only loop devices a volume has.
func (r *rig) wantViews(s spec, want int) {
	r.t.Helper()
	files, err := filepath.Glob("/sys/block/loop*/loop/backing_file")
	r.must(err)
	got := 0
	for _, f := range files {
		if b, _ := os.ReadFile(f); strings.Contains(string(b), "gabion-ro_"+s.id.String()) {
			got++
		}
	}
	if got != want {
		r.t.Errorf("%d views, want %d", got, want)
	}
}

// forceWrite writes to a device as a privileged pod could: after clearing its read-only flag.
func forceWrite(path, text string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_ = unix.IoctlSetPointerInt(int(f.Fd()), unix.BLKROSET, 0)
	_, err = f.WriteString(text)
	return errors.Join(err, f.Sync(), f.Close())
}

// stageRaw stages a raw volume for writing, and returns its read-only use.
func (r *rig) stageRaw(h *loops) spec {
	s := r.realUse(h, MiB)
	s.raw, s.readOnly = true, true
	r.must(r.stage(s))
	return s
}

// A read-only target of a writable raw volume takes no writes, across a restart and growth.
func TestRealReadOnlyBlock(t *testing.T) {
	r, h := newRealRig(t)
	ro := r.stageRaw(h)
	rw := ro
	rw.readOnly = false
	writer, readers := r.target("writer"), []string{r.target("a"), r.target("b")}
	r.must(r.publish(rw, writer))
	for round, text := range []string{"first", "second"} {
		for _, target := range readers {
			r.must(r.publish(ro, target))
		}
		r.wantViews(ro, len(readers))
		r.stop()
		r.startReal(h, nil)
		size := int64(round+2) * MiB
		_, err := r.expand(ro, size, readers[0], "")
		r.must(err)
		r.must(forceWrite(writer, text))
		for _, target := range readers {
			if forceWrite(target, "forbidden") == nil {
				t.Error("a read-only target took a write")
			}
			got := mounttest.Sh(t, "dd", "if="+target, "iflag=direct", "bs=1M", "status=none")
			if int64(len(got)) != size || !strings.HasPrefix(got, text) {
				t.Errorf("read %d bytes, %.10q; want %d, %q", len(got), got, size, text)
			}
			if abnormal, message := r.condition(ro, target); abnormal {
				t.Error(message)
			}
		}
	}
	r.refused(r.publish(rw, readers[0]), block.ErrExists)
	r.refused(r.publish(ro, writer), block.ErrExists)
	r.must(r.unpublish(rw, writer))
	for i, target := range readers {
		r.refused(r.unstage(ro), block.ErrInUse, target)
		r.must(r.unpublish(ro, target))
		r.must(r.unpublish(ro, target))
		r.wantViews(ro, len(readers)-1-i)
	}
	r.must(r.unstage(ro))
}

// Whichever call follows a crash releases the unbound view, and no view of another volume.
func TestRealUnboundView(t *testing.T) {
	r, h := newRealRig(t)
	s, other := r.stageRaw(h), r.stageRaw(h)
	crash := func(s spec) {
		r.must(r.publish(s, r.target("t")))
		r.must(h.l.Unmount(r.target("t")))
		r.wantViews(s, 1)
	}
	crash(other)
	crash(s)
	crash(s)
	r.must(r.unpublish(s, r.target("t")))
	r.wantViews(s, 0)
	crash(s)
	r.must(r.unstage(s))
	r.wantViews(s, 0)
	r.wantViews(other, 1)
	r.must(r.unstage(other))
}

// A process that keeps a view open holds up the unstage, not the unpublish.
func TestRealOpenView(t *testing.T) {
	r, h := newRealRig(t)
	s := r.stageRaw(h)
	r.must(r.publish(s, r.target("t")))
	table, err := h.l.Table()
	r.must(err)
	e, _ := table.At(r.target("t"))
	loop := filepath.Join("/dev", e.Root)
	release, err := h.l.Hold(loop)
	r.must(err)
	r.must(r.unpublish(s, r.target("t")))
	err = r.unstage(s)
	release()
	r.refused(err, block.ErrInUse, loop)
	r.must(r.unstage(s))
	r.wantViews(s, 0)
}
