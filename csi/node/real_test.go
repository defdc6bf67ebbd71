package node_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/node/nodetest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// loops makes loop devices in place of nbd's: the real mount table, file
// systems and tools, without a server. It is node.Attacher and node.Volumes.
type loops struct {
	t   *testing.T
	l   *mount.Linux
	dir string

	mu      sync.Mutex
	volumes map[block.VolumeID]node.Volume
	devices map[block.VolumeID]node.Device
}

func (h *loops) file(id block.VolumeID) string { return filepath.Join(h.dir, id.String()+".img") }

func (h *loops) add(size int64) block.VolumeID {
	h.t.Helper()
	id := block.VolumeID{UUID: block.NewUUID()}
	f, err := os.Create(h.file(id))
	testkit.Check(h.t, errors.Join(err, f.Truncate(size), f.Close()))
	h.volumes[id] = node.Volume{Attachment: block.AttachmentID{UUID: block.NewUUID()}, Size: size}
	return id
}

// copy clones a volume's current content.
func (h *loops) copy(of block.VolumeID, size int64) block.VolumeID {
	h.t.Helper()
	id := h.add(size)
	mounttest.Sh(h.t, "cp", "--sparse=always", h.file(of), h.file(id))
	testkit.Check(h.t, os.Truncate(h.file(id), size))
	v := h.volumes[id]
	v.Format = h.volumes[of].Format
	h.volumes[id] = v
	return id
}

// Describe implements node.Volumes: a file with any written byte counts as allocated.
func (h *loops) Describe(_ ctx, id block.VolumeID) (node.Volume, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	v, ok := h.volumes[id]
	if !ok {
		return v, fmt.Errorf("%w: not attached", block.ErrNotFound)
	}
	info, err := os.Stat(h.file(id))
	v.Allocated = err != nil || allocated(info) > 0
	return v, err
}

// SetFormat implements node.Volumes.
func (h *loops) SetFormat(_ ctx, id block.VolumeID, _ block.AttachmentID, f node.FormatState) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	v := h.volumes[id]
	v.Format = f
	h.volumes[id] = v
	return nil
}

// Attach implements node.Attacher.
func (h *loops) Attach(_ ctx, id block.VolumeID, readOnly bool) (node.Device, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if d, ok := h.devices[id]; ok {
		return d, nil
	}
	args := []string{"--find", "--show", h.file(id)}
	if readOnly {
		args = append(args, "--read-only")
	}
	out, err := exec.Command("losetup", args...).CombinedOutput()
	if err != nil {
		return node.Device{}, fmt.Errorf("%w: losetup: %s", block.ErrIO, out)
	}
	path := strings.TrimSpace(string(out))
	b, err := h.l.Inspect(path)
	d := node.Device{Volume: id, Attachment: h.volumes[id].Attachment, Path: path, Number: b.Number, Size: b.Size, ReadOnly: b.ReadOnly}
	h.devices[id] = d
	return d, err
}

// Find implements node.Attacher.
func (h *loops) Find(_ ctx, id block.VolumeID) (node.Device, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	d, ok := h.devices[id]
	if !ok {
		return d, block.ErrNotFound
	}
	b, err := h.l.Inspect(d.Path)
	d.Size = b.Size
	return d, err
}

// Detach implements node.Attacher: it claims the device, as the real one does.
func (h *loops) Detach(_ ctx, id block.VolumeID) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	d, ok := h.devices[id]
	if !ok {
		return nil
	}
	f, err := os.OpenFile(d.Path, os.O_RDONLY|os.O_EXCL, 0)
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrInUse, err)
	}
	_ = f.Close()
	if out, err := exec.Command("losetup", "--detach", d.Path).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: losetup: %s", block.ErrIO, out)
	}
	delete(h.devices, id)
	return nil
}

// Fail implements node.Attacher. It is never called, since a loop device always has its file.
func (h *loops) Fail(_ ctx, id block.VolumeID, _ string) error {
	return fmt.Errorf("%w: volume %s", block.ErrUnsupported, id)
}

// Resize implements node.Attacher.
func (h *loops) Resize(ctx ctx, id block.VolumeID, size int64) (node.Device, error) {
	if err := os.Truncate(h.file(id), size); err != nil {
		return node.Device{}, err
	}
	d, err := h.Find(ctx, id)
	if err != nil {
		return d, err
	}
	if out, err := exec.Command("losetup", "--set-capacity", d.Path).CombinedOutput(); err != nil {
		return d, fmt.Errorf("%w: losetup: %s", block.ErrIO, out)
	}
	return h.Find(ctx, id)
}

// newRealRig is a rig whose kernel, mounts and tools are this machine's.
func newRealRig(t *testing.T, tools ...string) (*rig, *loops) {
	t.Helper()
	mounttest.Need(t, tools...)
	dir, err := filepath.EvalSymlinks(t.TempDir())
	testkit.Check(t, err)
	h := &loops{t: t, l: mount.NewLinux(), dir: dir, volumes: map[block.VolumeID]node.Volume{}, devices: map[block.VolumeID]node.Device{}}
	r := &rig{t: t, dir: dir, state: filepath.Join(dir, "state"), log: &lockedBuffer{}, vols: nodetest.NewVolumes(nodetest.NewHost())}
	r.startReal(h, nil)
	t.Cleanup(func() {
		r.stop()
		for id, d := range h.devices {
			t.Errorf("residue: %s of %s", d.Path, id)
			_ = exec.Command("losetup", "--detach", d.Path).Run()
		}
	})
	return r, h
}

func (r *rig) startReal(h *loops, fault nodetest.Fault) {
	s := &stepped{Mounter: h.l, volumes: h, attacher: h, fault: fault}
	r.svc = node.New(node.Config{
		Name: "n1", Rack: "r1", Attacher: transparent{s}, Volumes: s, Mounter: s, StateDir: r.state,
		Log: slog.New(slog.NewTextHandler(r.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
	})
}

func (r *rig) realUse(h *loops, size int64) spec {
	s := r.use(h.add(size))
	s.context = map[string]string{}
	return s
}

// leftovers are the mounts below the rig's directory.
func (r *rig) leftovers(h *loops) (list []string) {
	r.t.Helper()
	table, err := h.l.Table()
	r.must(err)
	for _, p := range table.Points() {
		if strings.HasPrefix(p, r.dir) {
			list = append(list, p)
		}
	}
	for _, d := range h.devices {
		list = append(list, d.Path)
	}
	return list
}

const MiB = 1 << 20

// Data survives a volume's full lifecycle on the real kernel.
func TestRealLife(t *testing.T) {
	for _, fs := range []string{"ext4", "xfs"} {
		t.Run(fs, func(t *testing.T) {
			r, h := newRealRig(t)
			s := r.realUse(h, 512*MiB)
			s.fs, s.flags = fs, []string{"noatime"}
			a, b := r.target("a"), r.target("b")
			for round := range 2 {
				r.must(r.stage(s))
				r.must(r.stage(s))
				r.must(r.publish(s, a))
				ro := s
				ro.readOnly = true
				r.must(r.publish(ro, b))
				data, err := os.ReadFile(filepath.Join(b, "data"))
				if round == 0 {
					r.must(os.WriteFile(filepath.Join(a, "data"), []byte(fs), 0o600))
				} else if err != nil || string(data) != fs {
					t.Fatalf("%q, %v", data, err)
				}
				if err := os.WriteFile(filepath.Join(b, "new"), nil, 0o600); err == nil {
					t.Fatal("a read-only target was written to")
				}
				if abnormal, message := r.condition(s, a); abnormal {
					t.Fatal(message)
				}
				r.refused(r.unstage(s), block.ErrInUse, a)
				r.must(r.unpublish(s, a))
				r.must(r.unpublish(s, b))
				r.must(r.unstage(s))
				if left := r.leftovers(h); len(left) > 0 {
					t.Fatal(left)
				}
				if fs == "xfs" { // ext4 needs CAP_SYS_RESOURCE to grow
					r.grows(h, s, 512*MiB+int64(round+1)*256*MiB)
				}
			}
			if h.volumes[s.id].Format != node.FormatDone {
				t.Fatal("not recorded")
			}
		})
	}
}

func (r *rig) grows(h *loops, s spec, size int64) {
	r.t.Helper()
	r.must(r.stage(s))
	before, err := h.l.Usage(s.staging)
	r.must(err)
	if got, err := r.expand(s, size, r.target("none"), s.staging); err != nil || got != size {
		r.t.Fatalf("%d, %v", got, err)
	}
	if after, err := h.l.Usage(s.staging); err != nil || after.Total < before.Total+200*MiB {
		r.t.Fatalf("from %+v to %+v, %v", before, after, err)
	}
	v := h.volumes[s.id]
	v.Size = size
	h.volumes[s.id] = v
	r.must(r.unstage(s))
}

// B100, B101: a volume and two clones taken while it was in use are mounted on one node, despite
// equal file system UUIDs. Each has the data and none is formatted. The larger clone's file system
// grows to fill it.
func TestB101RealCopies(t *testing.T) {
	for _, fs := range []string{"ext4", "xfs"} {
		t.Run(fs, func(t *testing.T) {
			r, h := newRealRig(t)
			s := r.realUse(h, 512*MiB)
			s.fs = fs
			r.must(r.stage(s))
			mounttest.Sh(t, "dd", "status=none", "if=/proc/version", "conv=fsync", "of="+filepath.Join(s.staging, "data"))
			want, err := os.ReadFile("/proc/version")
			r.must(err)
			origin, err := h.l.Usage(s.staging)
			r.must(err)
			staged := []spec{s}
			for _, size := range []int64{512 * MiB, 1024 * MiB} {
				c := r.use(h.copy(s.id, size))
				c.fs, c.context = fs, map[string]string{}
				r.must(r.stage(c))
				staged = append(staged, c)
				if got, err := os.ReadFile(filepath.Join(c.staging, "data")); err != nil || string(got) != string(want) {
					t.Errorf("%d MiB: %q, %v", size/MiB, got, err)
				}
				r.must(os.WriteFile(filepath.Join(c.staging, "own"), nil, 0o600))
				u, err := h.l.Usage(c.staging)
				r.must(err)
				if fs == "xfs" && size > 512*MiB && u.Total < origin.Total+400*MiB { // ext4 needs CAP_SYS_RESOURCE to grow
					t.Errorf("%d MiB: the file system has %d MiB", size/MiB, u.Total/MiB)
				}
			}
			if _, err := os.Stat(filepath.Join(s.staging, "own")); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("what was written to a copy is in its origin: %v", err)
			}
			for _, s := range staged {
				r.must(r.unstage(s))
			}
		})
	}
}

// B071, B072: a raw volume on the real kernel.
func TestRealBlock(t *testing.T) {
	r, h := newRealRig(t)
	s := r.realUse(h, 64*MiB)
	s.raw = true
	for range 2 {
		r.must(r.stage(s))
		r.must(r.publish(s, r.target("dev")))
		b, err := h.l.Inspect(r.target("dev"))
		if err != nil || b.Size != 64*MiB {
			t.Fatalf("%+v, %v", b, err)
		}
		r.refused(r.unstage(s), block.ErrInUse, r.target("dev"))
		r.must(r.unpublish(s, r.target("dev")))
		r.must(r.unstage(s))
		if left := r.leftovers(h); len(left) > 0 {
			t.Fatal(left)
		}
	}
	if info, err := os.Stat(h.file(s.id)); err != nil || allocated(info) > 0 {
		t.Fatal("something was written")
	}
}

// B083 with a file system that was shut down: it is reported, is not published, and is restaged
// once it is unused.
func TestRealShutDownFileSystem(t *testing.T) {
	for _, fs := range []string{"ext4", "xfs"} {
		t.Run(fs, func(t *testing.T) {
			r, h := newRealRig(t, "xfs_io")
			s := r.realUse(h, 512*MiB)
			s.fs = fs
			r.must(r.stage(s))
			r.must(r.publish(s, r.target("a")))
			mounttest.Sh(t, "sync", "-f", s.staging)
			mounttest.Sh(t, "xfs_io", "-x", "-c", "shutdown", s.staging)
			r.refused(r.publish(s, r.target("b")), block.ErrPrecondition)
			reader := s
			reader.readOnly = true
			r.refused(r.publish(reader, r.target("b")), block.ErrPrecondition, "unstage it first")
			r.refused(r.stage(s), block.ErrPrecondition, r.target("a"))
			abnormal, message := r.condition(s, r.target("a"))
			t.Logf("condition: %t, %s", abnormal, message) // of ext4 Linux before 6.15 does not show it
			if fs == "xfs" && !abnormal {
				t.Fatal("nobody is told")
			}
			r.must(r.unpublish(s, r.target("a")))
			r.must(r.stage(s))
			r.must(r.publish(s, r.target("b")))
			r.must(os.WriteFile(filepath.Join(r.target("b"), "f"), nil, 0o600))
			r.must(r.unpublish(s, r.target("b")))
			r.must(r.unstage(s))
		})
	}
}

// stepped is the real host with steps at which a plugin can be killed, as nodetest.Plugin's.
type stepped struct {
	node.Mounter
	volumes  node.Volumes
	attacher node.Attacher
	fault    nodetest.Fault

	mu   sync.Mutex
	n    int
	dead bool
}

func (s *stepped) step(name string, do func() error) error {
	s.mu.Lock()
	s.n++
	n, dead := s.n, s.dead
	s.mu.Unlock()
	ask := func(after bool) error {
		if dead {
			return nodetest.ErrKilled
		}
		if s.fault == nil {
			return nil
		}
		err := s.fault(name, n, after)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.dead = s.dead || errors.Is(err, nodetest.ErrKilled)
		return err
	}
	if err := ask(false); err != nil {
		return err
	}
	return errors.Join(do(), ask(true))
}

func (s *stepped) Describe(ctx ctx, id block.VolumeID) (node.Volume, error) {
	return s.volumes.Describe(ctx, id)
}

func (s *stepped) SetFormat(ctx ctx, id block.VolumeID, a block.AttachmentID, f node.FormatState) error {
	return s.step("format state", func() error { return s.volumes.SetFormat(ctx, id, a, f) })
}

func (s *stepped) Find(ctx ctx, id block.VolumeID) (node.Device, error) {
	return s.attacher.Find(ctx, id)
}

func (s *stepped) Attach(ctx ctx, id block.VolumeID, readOnly bool) (d node.Device, err error) {
	err = s.step("attach", func() error { d, err = s.attacher.Attach(ctx, id, readOnly); return err })
	return d, err
}

func (s *stepped) Detach(ctx ctx, id block.VolumeID) error {
	return s.step("detach", func() error { return s.attacher.Detach(ctx, id) })
}

func (s *stepped) Fail(ctx ctx, id block.VolumeID, reason string) error {
	return s.step("fail", func() error { return s.attacher.Fail(ctx, id, reason) })
}

func (s *stepped) Resize(ctx ctx, id block.VolumeID, size int64) (node.Device, error) {
	return s.attacher.Resize(ctx, id, size)
}

func (s *stepped) Format(f mount.Format) error {
	return s.step("mkfs", func() error { return s.Mounter.Format(f) })
}

func (s *stepped) Check(device string, t mount.FS) error {
	return s.step("fsck", func() error { return s.Mounter.Check(device, t) })
}

func (s *stepped) Try(f mount.FileSystem) error {
	return s.step("try", func() error { return s.Mounter.Try(f) })
}

func (s *stepped) Mount(f mount.FileSystem, point string) error {
	return s.step("mount", func() error { return s.Mounter.Mount(f, point) })
}

func (s *stepped) BindFS(source, target string, n mount.Number, readOnly bool) error {
	return s.step("bind", func() error { return s.Mounter.BindFS(source, target, n, readOnly) })
}

func (s *stepped) BindNode(source, target string, n mount.Number, readOnly bool) error {
	return s.step("bind node", func() error { return s.Mounter.BindNode(source, target, n, readOnly) })
}

func (s *stepped) Unmount(point string) error {
	return s.step("unmount", func() error { return s.Mounter.Unmount(point) })
}

func (s *stepped) MakeDir(path string) (made bool, err error) {
	err = s.step("mkdir", func() error { made, err = s.Mounter.MakeDir(path); return err })
	return made, err
}

func (s *stepped) MakeFile(path string) (made bool, err error) {
	err = s.step("mkfile", func() error { made, err = s.Mounter.MakeFile(path); return err })
	return made, err
}

func (s *stepped) Remove(path string) error {
	return s.step("remove", func() error { return s.Mounter.Remove(path) })
}

// H76 on the real kernel: random kills and failures during a volume's lifecycle. A pod's data
// survives each, and nothing is left at the end.
func TestH76RealRandomKills(t *testing.T) {
	rounds := 12
	if os.Getenv("GABION_SOAK") != "" {
		rounds = 400
	}
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	rnd := rand.New(rand.NewPCG(seed, 0))
	for _, kind := range []string{"ext4", "xfs", "block"} {
		t.Run(kind, func(t *testing.T) {
			r, h := newRealRig(t)
			s := r.realUse(h, 512*MiB)
			s.raw = kind == "block"
			if !s.raw {
				s.fs = kind
			}
			wrote := 0
			for round := range rounds {
				r.stop()
				at, after, outcome := 1+rnd.IntN(16), rnd.IntN(2) == 0, nodetest.ErrKilled
				if rnd.IntN(3) == 0 {
					outcome = fmt.Errorf("%w: a step fails", block.ErrIO)
				}
				r.startReal(h, func(_ string, n int, isAfter bool) error {
					if n == at && isAfter == after {
						return outcome
					}
					return nil
				})
				for _, op := range ops("t") {
					if op.name == "unstage" && rnd.IntN(2) == 0 {
						continue
					}
					if op.do(r, s) != nil {
						r.stop()
						r.startReal(h, nil)
						r.must(op.do(r, s))
					}
					if op.name == "publish" && !s.raw {
						for i := range wrote {
							if _, err := os.Stat(filepath.Join(r.target("t"), fmt.Sprint(i))); err != nil {
								t.Fatalf("round %d: %v", round, err)
							}
						}
						r.must(os.WriteFile(filepath.Join(r.target("t"), fmt.Sprint(wrote)), nil, 0o600))
						wrote++
					}
				}
			}
			r.stop() // the last one may have been killed without a call that told
			r.startReal(h, nil)
			r.must(r.unstage(s))
			if left := r.leftovers(h); len(left) > 0 {
				t.Fatal(left)
			}
		})
	}
}

// B068: mkfs and its plugin are killed midway. The next plugin finds the device in use while the
// tool still holds it, and then recreates the file system, which was never used.
func TestB068RealMkfsKilled(t *testing.T) {
	r, h := newRealRig(t)
	s := r.realUse(h, 512*MiB)
	_, err := h.Attach(context.Background(), s.id, false)
	r.must(err)
	r.must(h.SetFormat(context.Background(), s.id, block.AttachmentID{}, node.FormatStarted))
	d := h.devices[s.id]
	tool, err := os.OpenFile(d.Path, os.O_RDWR|os.O_EXCL, 0) // as mkfs has it
	r.must(err)
	_, err = tool.WriteAt(make([]byte, MiB), 1024) // half of it
	r.must(err)
	r.refused(r.stage(s), block.ErrInUse, d.Path)
	if h.volumes[s.id].Format != node.FormatStarted {
		t.Fatal("the state was changed")
	}
	r.must(tool.Close()) // killed
	deadline := time.Now().Add(10 * time.Second)
	for err = r.stage(s); err != nil && time.Now().Before(deadline); err = r.stage(s) {
	}
	r.must(err)
	r.must(r.unstage(s))
}
