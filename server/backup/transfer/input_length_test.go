package transfer

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// made returns the path of the image that a script has made of a blank file $f.
func made(t *testing.T, size int64, script string) string {
	for command := range strings.FieldsFuncSeq(script, func(r rune) bool { return r == ';' || r == '|' }) {
		testkit.Need(t, strings.Fields(command)[0])
	}
	dir := t.TempDir()
	tool := exec.Command("sh", "-ec", fmt.Sprintf("f=image; truncate -s %d $f; %s", size, script))
	tool.Dir = dir
	if out, err := tool.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return filepath.Join(dir, "image")
}

func TestLengthsThatToolsWrite(t *testing.T) {
	const (
		mib    = 1 << 20
		oneMBR = "echo , | sfdisk $f"
		iso    = "head -c 3M /dev/zero >efi; xorriso -as mkisofs -no-pad -o $f -graft-points efi=efi -e efi -no-emul-boot "
	)
	for script, c := range map[string]struct {
		size   int64
		header string
		sector uint32
	}{
		"echo , | sfdisk -X gpt $f":                    {8 * mib, "GPT", 512},
		"echo , | sfdisk -X gpt $f; truncate -s 8M $f": {8*mib + 100, "GPT", 512},
		"printf 'g\\nw\\n' | fdisk -b 4096 $f":         {8 * mib, "GPT", 4096},
		"printf 'g\\nw\\n' | fdisk $f":                 {3 << 40, "GPT", 512}, // its MBR cannot hold the length
		oneMBR:                                         {8 * mib, "MBR", 512},
		"printf ',2M\\n,,E\\n,1M\\n' | sfdisk $f":      {8 * mib, "MBR", 512},
		"printf 'n\\n\\n\\n\\n\\nw\\n' | fdisk -b 4096 $f; mkfs.ext4 -F -E offset=1048576 $f 6M": {8 * mib, "MBR", 4096},
		iso + "-append_partition 2 0xef efi":                                                     {0, "MBR", 512},
		iso + "-append_partition 2 0xef efi -appended_part_as_gpt":                               {0, "GPT", 512},
		iso + "-isohybrid-mbr efi -isohybrid-gpt-basdat -b efi -no-emul-boot":                    {0, "GPT", 512},
		"mkfs.ext2 -b 1024 $f":                  {8 * mib, "ext", 512},
		"mkfs.ext4 -b 4096 -O 64bit $f":         {8 * mib, "ext", 0},
		"mkfs.ext4 -b 4096 -O bigalloc $f":      {8 * mib, "ext", 0},
		"mkfs.ext4 -b 2048 $f; resize2fs $f 6M": {8 * mib, "ext", 512},
		"mkfs.xfs -s size=512 -b size=1024 $f":  {300 * mib, "XFS", 512},
		"mkfs.xfs -s size=4096 $f":              {300 * mib, "XFS", 0},
		"mkfs.fat $f":                           {8 * mib, "FAT", 512},
		"mkfs.fat --mbr=y $f":                   {8 * mib, "FAT", 512},
		"mkfs.fat -S 4096 $f":                   {8 * mib, "FAT", 4096},
		"mkfs.fat -F 32 $f":                     {64 * mib, "FAT", 512},
		"mkfs.exfat $f":                         {8 * mib, "exFAT", 512},
		"mkfs.ntfs -FQ $f":                      {8 * mib, "NTFS", 512},
		"mkfs.ntfs -FQ -s 4096 $f":              {8 * mib, "NTFS", 4096},
	} {
		t.Run(script, func(t *testing.T) {
			path := made(t, c.size, script)
			in, err := OpenInput(t.Context(), path, false)
			testkit.Check(t, err)
			in.Close()
			if got := sectorsOf(in.head, 0, in.size).sector; got != c.sector {
				t.Errorf("the block size is %d, want %d", got, c.sector)
			}
			testkit.Check(t, os.Truncate(path, in.length-1))
			_, err = OpenInput(t.Context(), path, false)
			if want := fmt.Sprintf("has %d bytes, but its %s", in.length-1, c.header); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("without the last byte: got %v, want %q; the header is %v", err, want, in.header)
			}
		})
	}
}

func TestOddHeadersRefuseNoImage(t *testing.T) {
	type texts = map[int]string
	const many = "\xff\xff\xff\x7f"
	for name, texts := range map[string]texts{
		"a GPT with a larger MBR":    {450: "\xee", 458: many, 510: "\x55\xaa", 512: "EFI PART", 544: "\xff\x0f"},
		"a protective MBR alone":     {450: "\xee", 454: "\x01", 458: "\xff\xff\xff\xff", 510: "\x55\xaa"},
		"FAT with a larger MBR":      {11: "\x00\x02", 19: "\x00\x10", 54: "FAT", 450: "\x06", 458: many, 510: "\x55\xaa"},
		"BitLocker":                  {3: "-FVE-FS-\x00\x02", 82: "FAT32", 510: "\x55\xaa"},
		"boot code":                  {446: "Press any key to restart", 510: "\x55\xaa"},
		"an unused entry":            {450: "\x83", 458: "\x01", 474: many, 510: "\x55\xaa"},
		"the magic of ext by chance": {1028: many, 1048: "code", 1080: "\x53\xef"},
		"ext without 64bit":          {1028: "\x01", 1080: "\x53\xef", 1360: many},
		"large sectors as a guess":   {450: "\x83", 454: "\x00\x08", 458: "\x00\x08", 510: "\x55\xaa"},
	} {
		if h := mainHeader(disk(headSize, texts)); h.length > headSize {
			t.Errorf("%s: %v", name, h)
		}
	}
	if h := mainHeader(disk(headSize, texts{1048: "\x02", 1080: "\x53\xef", 1120: "\x80", 1360: "\x01"})); h.length != 16<<40 {
		t.Errorf("ext4 of 16 TiB: %v", h)
	}
}

func TestTruncatedImageIsRefusedHoweverItArrives(t *testing.T) {
	const size = 8 << 20
	whole := testkit.Must(os.ReadFile(made(t, size, "mkfs.ext4 $f")))
	for _, length := range []int{4096, 6<<20 + 7, size - 1, size} {
		p := whole[:length]
		for how, open := range waysToOpen(t, p) {
			in, err := open()
			if err == nil && in.isStream() {
				_, err = fillFromStream(t.Context(), in, size)
				in.Close()
			}
			refused := errors.Is(err, block.ErrCorrupt) && strings.Contains(err.Error(), "--raw") &&
				strings.Contains(err.Error(), fmt.Sprintf("has %d bytes, but its ext file system needs %d", length, size))
			if length < size && !refused || length == size && err != nil {
				t.Errorf("%d bytes as a %s: %v", length, how, err)
			}
		}
		in, err := piped(t, p, true)
		testkit.Check(t, err)
		testkit.Must(Cluster{}.importSize(t.Context(), in, &metapb.CreateVolumeRequest{Size: roundUp(int64(length))}))
		if _, err := fillFromStream(t.Context(), in, roundUp(int64(length))); err != nil {
			t.Errorf("%d bytes with --raw: %v", length, err)
		}
	}
	in, err := piped(t, whole, false)
	testkit.Check(t, err)
	if _, err := (Cluster{}).importSize(t.Context(), in, &metapb.CreateVolumeRequest{Size: size / 2}); !strings.Contains(fmt.Sprint(err), fmt.Sprint("at least ", size)) {
		t.Errorf("a small --size: %v", err)
	}
}

func TestTrailingBytesAreNamed(t *testing.T) {
	for _, tool := range []string{"gzip", "zstd", "bzip2", "xz"} {
		t.Run(tool, func(t *testing.T) {
			whole := string(testkit.Must(os.ReadFile(made(t, 4096, tool+" <$f >packed; mv packed $f"))))
			padding := strings.Repeat("\x00", 512)
			for name, trailer := range map[string]string{
				"a signature": "# fake certificate\n", "padding": padding, "a stream with a damaged start": "\x01" + whole[1:],
				"a stream with a zeroed start": padding + whole[4:],
			} {
				_, err := io.ReadAll(newStream(t.Context(), "image", strings.NewReader(whole+trailer), false))
				if trailer == padding && (tool == "gzip" || tool == "xz") { // their programs accept it
					testkit.Check(t, err)
				} else if !errors.Is(err, block.ErrFormat) || !strings.Contains(err.Error(), "trailing bytes after complete "+tool+" data, which holds 4096 bytes") {
					t.Errorf("%s: %v", name, err)
				}
			}
			for n := 1; n <= 12; n++ {
				_, err := io.ReadAll(newStream(t.Context(), "image", strings.NewReader(whole+strings.Repeat("\n", n)), false))
				if !strings.Contains(fmt.Sprint(err), "trailing bytes") {
					t.Errorf("%d line ends: %v", n, err)
				}
			}
		})
	}
}

func FuzzHeaders(f *testing.F) {
	const ones = "\xff\xff\xff\xff\xff\xff\xff\x7f"
	for _, texts := range []map[int]string{
		{512: "EFI PART", 544: ones}, {4096: "EFI PART"}, {0: "XFSB\x00\x00\x10\x00" + ones}, {1028: ones, 1080: "\x53\xef", 1120: "\x80", 1360: ones},
		{3: "EXFAT   ", 72: ones, 108: "\xff", 510: "\x55\xaa"}, {3: "NTFS    \x00\x02", 40: ones, 510: "\x55\xaa"}, {54: "FAT", 510: "\x55\xaa"},
		{450: "\x83", 454: ones, 510: "\x55\xaa"}, {0: luks2Magic, 4096: `{"segments":{"0":{}}}`},
	} {
		f.Add(disk(4200, texts), uint32(0), int64(1<<30))
	}
	f.Fuzz(func(t *testing.T, p []byte, device uint32, size int64) {
		if h := sectorsOf(p, device, size); h.sector != 0 && h.sector != smallSector && h.sector != largeSector {
			t.Errorf("it needs %v", h)
		}
		if h := mainHeader(p); h.length < 0 || h.length%smallSector != 0 || h.name == "" && h != (header{}) {
			t.Errorf("its header is %v", h)
		}
	})
}
