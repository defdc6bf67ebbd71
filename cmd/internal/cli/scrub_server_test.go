package cli

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The procedure of docs/operate/integrity.md#lost-blocks, with a real server.
func TestHealingALostBlock(t *testing.T) {
	const damaged = 8192
	dir, ports := newServerDir(t)
	r := start(t, dir, ports)
	defer r.stop(t)
	r.gabion(t, "volume", "create", "v", "--size", "1MiB")
	c := r.connect(t, r.gabion(t, "attach", "v", "--node", "here"))
	defer c.Abort()
	data := bytes.Repeat([]byte{7}, 16<<10)
	if _, err := c.WriteAt(data, 0); err != nil {
		t.Fatal(err)
	}
	corruptOnlyImage(t, filepath.Join(dir, "disk"), damaged)

	var out bytes.Buffer
	code := run(t.Context(), &app.App{Out: &out, Err: &out}, []string{"--server", fmt.Sprintf("127.0.0.1:%d", r.Ports.Metadata), "volume", "scrub", "v"})
	if code != 1 || !says(out.String(), "lost 1 block", "damaged 4096 bytes at offset 8192") {
		t.Fatalf("exit %d:\n%s", code, &out)
	}
	if _, metrics := r.get(t, "/metrics"); !says(metrics, "gabion_volume_damaged{", "gabion_volume_lost_blocks{") {
		t.Error("the metrics omit the damage")
	}
	for began := time.Now(); !says(r.gabion(t, "disk", "list"), " 1/0/0 "); time.Sleep(50 * time.Millisecond) {
		if time.Since(began) > 20*time.Second {
			t.Fatalf("no heartbeat reports the damage:\n%s", r.gabion(t, "disk", "list"))
		}
	}

	if _, err := c.WriteAt(data[:4096], damaged); err != nil {
		t.Fatal(err)
	}
	r.gabion(t, "volume", "scrub", "v")
	if shown := r.gabion(t, "volume", "show", "v"); !says(shown, "16KiB checked, no damage found") || says(shown, "damaged") {
		t.Errorf("after healing:\n%s", shown)
	}
}

func corruptOnlyImage(t *testing.T, disk string, offset int64) {
	t.Helper()
	images, err := filepath.Glob(filepath.Join(disk, "volumes", "*", "head.img"))
	if err != nil || len(images) != 1 {
		t.Fatalf("images %q: %v", images, err)
	}
	f, err := os.OpenFile(images[0], os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt([]byte("wrong"), offset)
	testkit.Check(t, errors.Join(err, f.Close()))
}
