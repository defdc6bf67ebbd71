package transfer

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// disk returns zeros with texts at some offsets.
func disk(size int, texts map[int]string) []byte {
	p := make([]byte, size)
	for at, text := range texts {
		copy(p[at:], text)
	}
	return p
}

func gzipped(p []byte) []byte {
	var b bytes.Buffer
	w, _ := gzip.NewWriterLevel(&b, gzip.BestSpeed)
	w.Write(p)
	w.Close()
	return b.Bytes()
}

// piped opens a pipe that yields p as standard input.
func piped(t *testing.T, p []byte, raw bool) (*Input, error) {
	r, w, err := os.Pipe()
	testkit.Check(t, err)
	written := make(chan struct{})
	go func() { w.Write(p); w.Close(); close(written) }()
	t.Cleanup(func() { r.Close(); <-written })
	return newInput(t.Context(), r, standardInput, raw)
}

// waysToOpen returns an opener for each form in which an image can arrive.
func waysToOpen(t *testing.T, p []byte) map[string]func() (*Input, error) {
	return map[string]func() (*Input, error){
		"file":            func() (*Input, error) { return OpenInput(t.Context(), file(t, p), false) },
		"compressed file": func() (*Input, error) { return OpenInput(t.Context(), file(t, gzipped(p)), false) },
		"pipe":            func() (*Input, error) { return piped(t, p, false) },
		"compressed pipe": func() (*Input, error) { return piped(t, gzipped(p), false) },
	}
}

type memoryVolume []byte

func (m memoryVolume) WriteAt(_ context.Context, p []byte, offset int64) error {
	copy(m[offset:][:len(p)], p)
	return nil
}

func fillFromStream(ctx context.Context, in *Input, size int64) ([]byte, error) {
	to := make(memoryVolume, size)
	return to, Cluster{}.contentOfStream(in, &metapb.Volume{Size: size})(ctx, to, 0, func(backup.Progress) error { return nil })
}

func TestContainersAreRefusedHoweverTheyArrive(t *testing.T) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	testkit.Check(t, errors.Join(w.WriteHeader(&tar.Header{Name: "disk.raw"}), w.Close()))
	const large = headSize + 4096
	for name, p := range map[string][]byte{
		"qcow2":           disk(4096, map[int]string{0: "QFI\xfb"}),
		"fixed VHD":       disk(large+512, map[int]string{large: "conectix"}),
		"DMG":             disk(large+700, map[int]string{large + 188: "koly\x00\x00\x00\x04"}),
		"zip":             disk(large, map[int]string{large - 22: "PK\x05\x06"}),
		"a zip":           disk(large, map[int]string{large - 24: "PK\x05\x06", large - 4: "\x02\x00hi"}),
		"cpio":            disk(512, map[int]string{0: "\xc7\x71", 20: "\x05", 26: "disk"}),
		"legacy zstd":     disk(512, map[int]string{0: "\x27\xb5\x2f\xfd"}),
		"compress (.Z)":   disk(512, map[int]string{0: "\x1f\x9d\x8c"}),
		"encrypted":       disk(512, map[int]string{0: "-----BEGIN AGE ENCRYPTED FILE-----\n"}),
		"tar or OVA":      archive.Bytes(),
		"Android sparse":  disk(4096, map[int]string{0: "\x3a\xff\x26\xed"}),
		"VMDK":            disk(1024, map[int]string{0: "\ufeffversion=1\r\ncreateType=\"vmfs\"\r\n"}),
		"HTML error page": []byte("\n<!DOCTYPE html><title>Not found</title>" + strings.Repeat(" ", 984)),
		"text":            []byte("404: Not Found"),
	} {
		for how, open := range waysToOpen(t, p) {
			in, err := open()
			if err == nil && in.isStream() {
				_, err = fillFromStream(t.Context(), in, roundUp(int64(len(p))))
				in.Close()
			}
			if !errors.Is(err, block.ErrFormat) || !strings.Contains(err.Error(), name) {
				t.Errorf("%s as a %s: %v", name, how, err)
			}
			if strings.Contains(fmt.Sprint(err), "decompress it first") != strings.HasPrefix(how, "compressed") {
				t.Errorf("%s as a %s has the wrong remedy: %v", name, how, err)
			}
		}
		in, err := piped(t, p, true)
		testkit.Check(t, err)
		if got, err := fillFromStream(t.Context(), in, roundUp(int64(len(p)))); err != nil || !bytes.HasPrefix(got, p) {
			t.Errorf("%s with --raw: %v", name, err)
		}
	}
	if _, err := piped(t, gzipped(gzipped(make([]byte, 4096))), false); !errors.Is(err, block.ErrFormat) {
		t.Errorf("compressed twice: %v", err)
	}
	for _, pattern := range []string{"\x00", "y\n", "<", "\xff"} {
		testkit.Check(t, new(stream).checkRaw(bytes.Repeat([]byte(pattern), 4096), nil))
	}
}

func TestSectorSizes(t *testing.T) {
	type texts = map[int]string
	mbr := func(start uint32, dataAt int) texts {
		return texts{450: "\x83", 454: string(binary.LittleEndian.AppendUint32(nil, start)), 510: "\x55\xaa", dataAt: "data"}
	}
	luks := func(size int) texts {
		return texts{0: luks2Magic, 4096: fmt.Sprintf(`{"segments":{"0":{"sector_size":%d}}}`, size)}
	}
	for name, c := range map[string]struct {
		texts        texts
		device, want uint32
	}{
		"blank":                 {want: 512},
		"LVM":                   {texts: texts{512: "LABELONE"}, want: 512},
		"GPT":                   {texts: texts{512: "EFI PART"}, device: 4096, want: 512},
		"large GPT":             {texts: texts{450: "\xee", 510: "\x55\xaa", 4096: "EFI PART"}, device: 512, want: 4096},
		"MBR":                   {texts: mbr(2048, 1<<20), want: 512},
		"old MBR":               {texts: mbr(63, 63*512), want: 512},
		"large MBR":             {texts: mbr(256, 1<<20), want: 4096},
		"MBR of a large device": {texts: mbr(2048, 1<<20), device: 4096, want: 4096},
		"boot code":             {texts: texts{446: "code and more code", 510: "\x55\xaa"}, want: 512},
		"XFS":                   {texts: texts{0: "XFSB", 102: "\x02\x00"}, want: 512},
		"large XFS":             {texts: texts{0: "XFSB", 102: "\x10\x00"}},
		"ext4 of 2 KiB":         {texts: texts{1080: "\x53\xef", 1048: "\x01"}, want: 512},
		"ext4 of 4 KiB":         {texts: texts{1080: "\x53\xef", 1048: "\x02"}},
		"FAT32":                 {texts: texts{11: "\x00\x02", 82: "FAT32", 510: "\x55\xaa"}, want: 512},
		"large NTFS":            {texts: texts{3: "NTFS    \x00\x10", 510: "\x55\xaa"}, want: 4096},
		"exFAT":                 {texts: texts{3: "EXFAT   ", 108: "\x09", 510: "\x55\xaa"}, want: 512},
		"LUKS2":                 {texts: luks(512), want: 512},
		"large LUKS2":           {texts: luks(4096)},
		"device":                {device: 512, want: 512},
	} {
		if got := sectorsOf(disk(headSize, c.texts), c.device, 1<<30); got.sector != c.want {
			t.Errorf("%s: got %v, want %d", name, got, c.want)
		}
	}
}

func TestUnitOfAnMBRFollowsTheLength(t *testing.T) {
	const length = 1 << 30
	for name, c := range map[string]struct {
		start, end uint32
		dataAt     int // 0: none
		want       uint32
	}{
		"large and blank":            {256, length / 4096, 0, 4096},
		"large at 2048":              {2048, length / 4096, 0, 4096},
		"large at 2048, half used":   {2048, length / 4096 / 2, 0, 4096},
		"large beyond the head":      {8192, length/4096 - 256, 0, 4096},
		"small and blank":            {2048, length / 512, 0, 512},
		"small with misleading data": {63, length / 512, 63 * 4096, 512},
		"small, enlarged eightfold":  {2048, length / 4096, 1 << 20, 512},
		"small on a far larger disk": {8192, length / 4096 / 2, 0, 512},
	} {
		p := disk(headSize, map[int]string{c.dataAt: "data", 450: "\x83", 510: "\x55\xaa"})
		binary.LittleEndian.PutUint32(p[454:], c.start)
		binary.LittleEndian.PutUint32(p[458:], c.end-c.start)
		if got := sectorsOf(p, 0, length); got.sector != c.want {
			t.Errorf("%s: got %v, want %d", name, got, c.want)
		}
	}
}

// The origin is what release 113c3df8 computes, so that its loads resume.
func TestOriginOfAFileIsAsReleased(t *testing.T) {
	path, at := file(t, []byte("\x00short")), time.Unix(1e9, 5)
	testkit.Check(t, os.Chtimes(path, at, at))
	want := `file "image" of 2001-09-09 01:46:40 (` + digest(path, "6 1000000000000000005", string(disk(4096, map[int]string{1: "short"}))) + ")"
	if got := input(t, path).origin; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestEveryTruncationAndDamageIsNoticed(t *testing.T) {
	want := disk(3000, map[int]string{5: "first", 1500: "second", 2990: "last"})
	for _, command := range [][]string{{"gzip"}, {"zstd"}, {"bzip2"}, {"xz", "-0", "--block-size=1024"}} {
		t.Run(command[0], func(t *testing.T) {
			testkit.Need(t, command[0])
			tool := exec.Command(command[0], command[1:]...)
			tool.Stdin = bytes.NewReader(want)
			whole, err := tool.Output()
			testkit.Check(t, err)
			read := func(p []byte) ([]byte, error) {
				return io.ReadAll(newStream(t.Context(), "image", bytes.NewReader(p), false))
			}
			if got, err := read(slices.Concat(whole, whole)); err != nil || !bytes.Equal(got, slices.Concat(want, want)) {
				t.Fatalf("two members: %v", err)
			}
			for n := magicSize; n < len(whole); n++ {
				if _, err := read(whole[:n]); !errors.Is(err, block.ErrCorrupt) {
					t.Errorf("%d of %d bytes: %v", n, len(whole), err)
				}
				damaged := slices.Clone(whole)
				damaged[n] ^= 0x10
				if got, err := read(damaged); err == nil && !bytes.Equal(got, want) {
					t.Errorf("damage at %d goes unnoticed", n)
				}
			}
		})
	}
}

func TestStreamMustFitItsVolume(t *testing.T) {
	image := make([]byte, 9<<20+512)
	rand.NewChaCha8([32]byte{}).Read(image[3<<20:])
	exact := roundUp(int64(len(image)))
	for _, c := range []struct {
		input []byte
		size  int64
		err   string
	}{
		{image, exact, ""}, {image, exact + 4096, fmt.Sprint("--size ", exact)}, {image, exact - 4096, "larger --size"},
		{gzipped(image), exact, ""}, {gzipped(image), exact + 4096, fmt.Sprint("--size ", exact)},
		{gzipped(image), 4 << 20, "larger --size"}, {gzipped(image)[:5<<20], exact, "truncated"},
	} {
		in, err := piped(t, c.input, false)
		testkit.Check(t, err)
		got, err := fillFromStream(t.Context(), in, c.size)
		if c.err == "" && (err != nil || !bytes.Equal(got, disk(int(c.size), map[int]string{0: string(image)}))) || !strings.Contains(fmt.Sprint(err), c.err) {
			t.Errorf("%d bytes into %d: got %v, want %q", len(c.input), c.size, err, c.err)
		}
		if _, err := fillFromStream(t.Context(), in, c.size); err == nil {
			t.Error("the rest of a pipe passes for the image")
		}
	}
}

func TestSilentPipeIsInterrupted(t *testing.T) {
	r, w, err := os.Pipe()
	testkit.Check(t, err)
	defer w.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if _, err := newInput(ctx, r, standardInput, false); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
}

func FuzzInspection(f *testing.F) {
	f.Add(gzipped([]byte("<html>")))
	f.Fuzz(func(t *testing.T, p []byte) {
		if err := new(stream).checkRaw(p, p); err != nil && !errors.Is(err, block.ErrFormat) {
			t.Error(err)
		}
		_, err := io.CopyN(io.Discard, newStream(t.Context(), "image", bytes.NewReader(p), false), headSize)
		if err != nil && err != io.EOF && !errors.Is(err, block.ErrCorrupt) && !errors.Is(err, block.ErrFormat) {
			t.Error(err)
		}
	})
}
