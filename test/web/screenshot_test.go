package web

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// memoryDir returns a directory in memory, with a short path, because the page shows disks' paths.
func memoryDir(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(os.TempDir(), "lab")
	testkit.Check(t, os.Mkdir(dir, 0o700))
	t.Cleanup(func() { os.Remove(dir) })
	testkit.Check(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=8g"))
	t.Cleanup(func() { syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir
}

// TestScreenshot takes README's picture: six servers under load, during the rebuild of a dead one.
func TestScreenshot(t *testing.T) {
	if *screenshot == "" {
		t.Skip("needs -screenshot FILE")
	}
	needTools(t)
	s, b := newSite(t, memoryDir(t), 6, 1024*mib, "--rebuild-after", "10s", "--disk-type", "ssd"), newBrowser(t)
	const ms = time.Millisecond
	volumes := []struct {
		name, namespace string
		written         int64
		workload
	}{
		{"orders-db", "shop", 320 * mib, workload{reads: 9, writes: 3, size: 8 << 10, every: 10 * ms}},
		{"kafka-0", "events", 256 * mib, workload{reads: 1, writes: 2, size: 64 << 10, every: 20 * ms}},
		{"search-index", "shop", 192 * mib, workload{reads: 6, writes: 1, size: 16 << 10, every: 20 * ms}},
		{"prometheus", "monitoring", 160 * mib, workload{reads: 1, writes: 2, size: 32 << 10, every: 40 * ms}},
		{"registry", "ci", 224 * mib, workload{reads: 3, writes: 1, size: 128 << 10, every: 100 * ms}},
		{"sessions", "shop", 96 * mib, workload{reads: 2, writes: 2, size: 4 << 10, every: 50 * ms}},
	}
	consumer := func(i int) string { return fmt.Sprint("worker-", 1+i%4) }
	for i, v := range volumes {
		s.fill(t, s.createVolume(t, v.name, v.namespace, "data-"+v.name), consumer(i), v.written)
	}

	s.AwaitVoters(t)
	s.cli(t, "rebalance", "limit", "8MiB/s")

	p := b.open(t, s, s.ui, "")
	for i, v := range volumes { // one by one, while the plots fill
		v.run(t, s.connect(t, v.name, consumer(i)))
		p.awaitRefresh("/api/traffic")
	}
	victim := s.Servers[1]
	for _, place := range s.volume(t, volumes[0].name).GetPlaces() {
		if place.GetNode() == s.Servers[4].Node { // the other server of rack-b
			victim = s.Servers[4]
		}
	}
	victim.Kill()
	p.awaitNumber("#activity li[data-kind=rebuild]:first-child [role=progressbar]", "aria-valuenow", 40, 100)
	p.resize(1360, call[int64](p, `() => Math.round(document.querySelector("#racks").getBoundingClientRect().bottom) + 12`))
	testkit.Check(t, os.WriteFile(*screenshot, run(p, chromedp.CaptureScreenshot()), 0o644))
}
