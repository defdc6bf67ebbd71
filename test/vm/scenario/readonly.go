package scenario

import (
	"bytes"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// rawReadOnly: a pod that has a writable raw volume read-only cannot write to it, even as root. It
// sees another pod's writes and the volume's growth, also after the plugin's container restarts.
func rawReadOnly(t *lab.T) {
	t.LoadDriver()
	t.Server()
	// As in a container, each plugin has its own mount namespace and shares its mounts.
	p := t.PluginUnder("unshare", "--mount", "--propagation", "unchanged")
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Block: true, Size: 16 * mib})
	writer, reader := v.Up("writer"), v.Target("reader")
	t.Check(v.TryPublishTo(t.Context(), "reader", true), "publishing read-only")
	kubelets := strings.TrimSpace(t.Sh("losetup", "--find", "--show", reader)) // as the kubelet holds a raw volume
	check := func(text string) {
		last := v.Size - 4096
		t.Poke(writer, last, []byte(text))
		t.Sh("blockdev", "--setrw", reader)
		seek := "seek=" + strconv.FormatInt(last/4096, 10)
		_, err := t.Try("dd", "if=/dev/zero", "of="+reader, "bs=4096", "count=1", seek, "conv=fsync")
		t.Refused(err, "a write to the read-only target")
		_, err = t.Try("blkdiscard", "--force", reader)
		t.Refused(err, "a discard of the read-only target")
		if got, err := lab.ReadDirect(reader, last, 4096); err != nil || !bytes.HasPrefix(got, []byte(text)) {
			t.Errorf("the reader sees %.10q, want %q: %v", got, text, err)
		}
		geometry := func(path string) string { return t.Sh("blockdev", "--getss", "--getsize64", path) }
		if got, want := geometry(reader), geometry(writer); got != want {
			t.Errorf("the reader's block size and size are %q, want %q", got, want)
		}
	}
	check("before")
	p.Kill()
	p.Start()
	t.Check(v.TryPublishTo(t.Context(), "reader", true), "publishing read-only again")
	v.Expand(32 * mib)
	check("after")
	v.UnpublishFrom("writer")
	t.RefusedAs(v.TryUnstage(t.Context()), "unstaging under the reader", lab.InUse, reader)
	t.Settle()
	t.Sh("losetup", "--detach", kubelets)
	v.Down() // a loop device that remained would keep the nbd device, and fail this
}
