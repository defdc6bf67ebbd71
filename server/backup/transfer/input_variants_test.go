package transfer

import (
	"bytes"
	"errors"
	"io"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestToolsWithOtherSettings(t *testing.T) {
	image := disk(1<<18, map[int]string{5: "first", 1 << 17: "second"})
	for command, refusal := range map[string]string{
		"xz --format=lzma -0":                            "LZMA",
		"xz --format=lzma --lzma1=dict=100KiB,lc=0,pb=0": "LZMA",
		"tar -cf - --format=v7 image":                    "tar or OVA",
		"tar -cf - --label=monday image":                 "tar or OVA",
		"openssl enc -aes-256-cbc -pbkdf2 -a -k test":    "encrypted",
		"xz --x86 --lzma2=preset=0":                      "unsupported",
		"xz --delta --lzma2=preset=0":                    "unsupported",
		"xz --lzma2=preset=0,dict=192MiB":                "",
		"xz -0 --check=none":                             "",
		"zstd --long=30 --single-thread":                 "",
	} {
		t.Run(command, func(t *testing.T) {
			words := strings.Fields(command)
			testkit.Need(t, words[0])
			tool := exec.Command(words[0], words[1:]...)
			tool.Dir, tool.Stdin = filepath.Dir(file(t, image)), bytes.NewReader(image)
			in, err := piped(t, testkit.Must(tool.Output()), false)
			if refusal != "" {
				if !errors.Is(err, block.ErrFormat) || !strings.Contains(err.Error(), refusal) {
					t.Errorf("got %v, want %q", err, refusal)
				}
				return
			}
			testkit.Check(t, err)
			if got, err := fillFromStream(t.Context(), in, int64(len(image))); err != nil || !bytes.Equal(got, image) {
				t.Errorf("the content differs: %v", err)
			}
		})
	}
}

func TestPaddingAndFrames(t *testing.T) {
	member, zeros := gzipped([]byte("data")), make([]byte, 100_000)
	frame := func(window string) string { return "\x28\xb5\x2f\xfd\x00" + window + "\x21\x00\x00data" }
	for name, c := range map[string]struct {
		input []byte
		want  error
	}{
		"gzip and one zero":            {slices.Concat(member, zeros[:1]), nil},
		"gzip and many zeros":          {slices.Concat(gzipped(nil), member, zeros), nil},
		"gzip with a zeroed member":    {slices.Concat(member, zeros, member), block.ErrFormat},
		"gzip cut in a name":           {slices.Concat(member, []byte("\x1f\x8b\x08\x08\x00\x00\x00\x00\x00\x03na")), block.ErrCorrupt},
		"zstd after a skippable frame": {[]byte("\x5e\x2a\x4d\x18\x01\x00\x00\x00x" + frame("\x00")), nil},
		"zstd with a window of 2 GiB":  {[]byte(frame("\xa8")), nil},
		"zstd with a larger window":    {[]byte(frame("\xa9")), block.ErrFormat},
	} {
		got, err := io.ReadAll(newStream(t.Context(), "image", bytes.NewReader(c.input), false))
		if !errors.Is(err, c.want) || err == nil && string(got) != "data" {
			t.Errorf("%s: got %q, %v; want %v", name, got, err, c.want)
		}
	}
}

func TestFormatsThatQEMUWrites(t *testing.T) {
	testkit.Need(t, "qemu-img")
	raw := file(t, disk(1<<20, map[int]string{5: "data"}))
	for format, name := range map[string]string{
		"qcow": "qcow2", "qcow2": "qcow2", "qed": "QED", "vdi": "VDI", "vhdx": "VHDX", "vpc": "VHD", "parallels": "Parallels",
		"vmdk": "VMDK", "vmdk -o subformat=streamOptimized": "VMDK", "vmdk -o subformat=twoGbMaxExtentSparse": "VMDK",
	} {
		path := filepath.Join(t.TempDir(), "image")
		testkit.Check(t, exec.Command("qemu-img", append(strings.Fields("convert -O "+format), raw, path)...).Run())
		if _, err := OpenInput(t.Context(), path, false); !errors.Is(err, block.ErrFormat) || !strings.Contains(err.Error(), name+" image") {
			t.Errorf("%s: %v", format, err)
		}
	}
}
