package transfer

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"
	"strconv"
	"strings"
	"unicode"

	"github.com/gabion-storage/gabion/internal/block"
)

// tailSize is how much of an image's end can hold a footer.
const tailSize = 512

// The remedies, each of which follows a format's name.
const (
	convert = " image: convert it with `qemu-img convert -O raw`"
	unpack  = " archive: unpack it, and import the raw image in it"
	restore = ": write it to a raw file with the program that made it"
)

const encrypted = "an encrypted file: decrypt it first"

// signature is a text at a fixed offset, which counts from the end if it is negative.
type signature struct {
	offset      int
	magic, name string
}

func has(p []byte, offset int, magic string) bool {
	if offset < 0 {
		offset += len(p)
	}
	return offset >= 0 && offset <= len(p) && bytes.HasPrefix(p[offset:], []byte(magic))
}

// match returns the name of the first signature that p has, or "".
func match(p []byte, list []signature) string {
	for _, s := range list {
		if has(p, s.offset, s.magic) {
			return s.name
		}
	}
	return ""
}

// checkRaw returns ErrFormat if the start or the end of an image shows that it is not a raw disk.
// Either may be nil.
func (s *stream) checkRaw(head, tail []byte) error {
	remedy := cmp.Or(foreignFormat(head), foreignHeader(head), foreignText(head), foreignFooter(tail))
	if remedy == "" {
		return nil
	}
	return fmt.Errorf("%w: %s looks like %s; %s", block.ErrFormat, s.content(), remedy, s.override())
}

// checkLength returns ErrCorrupt if an image is shorter than its header says.
func (s *stream) checkLength(length int64) error {
	if length >= s.header.length {
		return nil
	}
	return fmt.Errorf("%w: %s is truncated: it has %d bytes, but %s needs %d: get the whole image; %s",
		block.ErrCorrupt, s.content(), length, s.header.name, s.header.length, s.override())
}

// override says how to import an image that a check has refused.
func (s *stream) override() string {
	if s.compression != "" {
		return "to import that content as it is, decompress it first, because --raw does not decompress"
	}
	return "--raw imports the input's bytes as they are"
}

// foreignFormat names the format that starts with head, with the remedy, or returns "".
func foreignFormat(head []byte) string {
	if name := compressionOf(head); name != "" {
		return "more compressed data (" + name + "): decompress it first"
	}
	return match(head, []signature{
		{0, "QFI\xfb", "a qcow2" + convert},
		{0, "QED\x00", "a QED" + convert},
		{0, "KDMV", "a VMDK" + convert},
		{0, "COWD", "a VMDK" + convert},
		{0, "\xbe\xba\xfe\xca\x00\x00\x00\x00", "a VMDK" + convert},
		{0, "# Disk DescriptorFile", "a VMDK" + convert},
		{0, "vhdxfile", "a VHDX" + convert},
		{0, "conectix", "a VHD" + convert},
		{64, "\x7f\x10\xda\xbe", "a VDI" + convert},
		{0, "WithoutFreeSpace", "a Parallels" + convert},
		{0, "WithouFreSpacExt", "a Parallels" + convert},
		{0, "Bochs Virtual HD Image", "a Bochs" + convert},
		{0, "\x3a\xff\x26\xed", "an Android sparse image: convert it with `simg2img`"},
		{0, "encrcdsa", "an encrypted DMG" + restore},
		{0, "sprs\x00\x00\x00", "an Apple sparse image" + restore},
		{0, "VMA\x00", "a Proxmox backup" + restore},
		{0, "partclone-image", "a Partclone image" + restore},
		{0, "\x00ntfsclone-image", "an ntfsclone image" + restore},
		{0, "EVF\x09\x0d\x0a\xff\x00", "an EWF image" + restore},
		{0, "EVF2\x0d\x0a\x81\x00", "an EWF image" + restore},
		{0, "rbd diff v", "a Ceph RBD diff" + restore},
		{0, "rbd image v", "a Ceph RBD export" + restore},
		{0, "age-encryption.org/", encrypted},
		{0, "-----BEGIN AGE ENCRYPTED FILE-----", encrypted},
		{0, "-----BEGIN PGP MESSAGE-----", encrypted},
		{0, "Salted__", encrypted},
		{0, "U2FsdGVkX1", encrypted}, // the same in base64
		{257, "ustar\x00", "a tar or OVA" + unpack},
		{257, "ustar  \x00", "a tar or OVA" + unpack},
		{0, "PK\x03\x04", "a zip" + unpack},
		{0, "PK\x07\x08", "a zip" + unpack},
		{0, "PK00PK\x03\x04", "a zip" + unpack},
		{0, "7z\xbc\xaf\x27\x1c", "a 7z" + unpack},
		{0, "Rar!\x1a\x07", "a RAR" + unpack},
		{0, "07070", "a cpio" + unpack},
		{0, "MSWIM\x00\x00\x00", "a WIM" + unpack},
		{0, "WLPWM\x00\x00\x00", "a WIM" + unpack},
		{0, "\x04\x22\x4d\x18", "an LZ4" + unpack},
		{0, "\x02\x21\x4c\x18", "an LZ4" + unpack},
		{0, "\x89LZO\x00", "an lzop" + unpack},
		{0, "LZIP\x00", "an lzip" + unpack},
		{0, "LZIP\x01", "an lzip" + unpack},
		{0, "\x5d\x00\x00\x80\x00", "an LZMA" + unpack},
	})
}

// foreignFooter is foreignFormat for the formats that only their end reveals.
func foreignFooter(tail []byte) string {
	const fixedVHD = "a fixed VHD image: convert it with `qemu-img convert -f vpc -O raw`"
	if endsZip(tail) {
		return "a zip" + unpack
	}
	return match(tail, []signature{
		{-512, "conectix", fixedVHD},
		{-511, "conectix", fixedVHD}, // before Virtual PC 2004
		{-512, "koly\x00\x00\x00\x04", "a DMG image: convert it with `qemu-img convert -f dmg -O raw`"},
		{-8, "cdsaencr", "an encrypted DMG" + restore},
	})
}

// foreignText recognises descriptors, and what a failed download leaves. Other text passes if it
// could be whole sectors, because test patterns are text.
func foreignText(head []byte) string {
	// Not text.Normalize: any disk that starts like a UTF-16 mark would decode as printable text.
	text := strings.TrimSpace(strings.TrimPrefix(string(head[:min(len(head), block.SizeQuantum)]), "\ufeff"))
	lines := strings.TrimRight(text, "\x00") // VMware pads descriptors
	switch {
	case lines == "" || strings.ContainsFunc(lines, func(r rune) bool { return r < ' ' && !unicode.IsSpace(r) }):
		return ""
	case strings.Contains(lines, "createType"):
		return "a VMDK" + convert
	case lines == text && (len(head)%512 != 0 || text[0] == '<' && strings.Contains(text, ">")):
		return "text, such as an HTML error page: read it, and download the image again"
	}
	return ""
}

// foreignHeader is foreignFormat for the formats that have no fixed magic, or one too short to trust.
func foreignHeader(head []byte) string {
	p := make([]byte, smallSector)
	copy(p, head)
	switch {
	case isTar(p):
		return "a tar or OVA" + unpack
	case isBinaryCpio(p, binary.LittleEndian), isBinaryCpio(p, binary.BigEndian):
		return "a cpio" + unpack
	case isLZMA(p):
		return "an LZMA" + unpack
	case has(p, 1, "\xb5\x2f\xfd") && p[0] >= 0x22 && p[0] <= 0x27: // versions 0.2 to 0.7
		return "a legacy zstd" + unpack
	case has(p, 0, "\x1f\x9d") && p[2]&0x7f >= 9 && p[2]&0x7f <= 16: // the bits of a code
		return "a compress (.Z)" + unpack
	}
	return ""
}

// isTar verifies a header's checksum, because the V7 format and GNU's volume labels lack the magic.
func isTar(header []byte) bool {
	const start, end = 148, 156 // of the checksum, which counts as spaces
	want, err := strconv.ParseInt(strings.Trim(string(header[start:end]), " \x00"), 8, 64)
	var sum int64
	for i, b := range header {
		if i >= start && i < end {
			b = ' '
		}
		sum += int64(b)
	}
	return err == nil && sum == want
}

// isBinaryCpio recognises cpio's default format by its magic and the length of the first name.
func isBinaryCpio(p []byte, order binary.ByteOrder) bool {
	const magic, nameSizeAt, nameAt = 0o70707, 20, 26
	length := bytes.IndexByte(p[nameAt:], 0)
	return order.Uint16(p) == magic && length > 0 && int(order.Uint16(p[nameSizeAt:])) == length+1
}

// isLZMA recognises a header that consists only of settings: the coder's properties, the size of the
// dictionary, and the length, if known. The data that follows starts with a zero.
func isLZMA(p []byte) bool {
	const properties = 9 * 5 * 5
	dictionary, length := binary.LittleEndian.Uint32(p[1:]), binary.LittleEndian.Uint64(p[5:])
	// Encoders round the dictionary to 2^n, to 3 * 2^n or to whole MiB.
	rounded := dictionary >= 4096 && (dictionary>>bits.TrailingZeros32(dictionary) <= 3 || dictionary%(1<<20) == 0)
	ofDisk := length == math.MaxUint64 || length > 0 && length <= block.MaxVolumeSize && length%smallSector == 0
	return p[0] < properties && rounded && ofDisk && p[13] == 0 && bytes.Count(p[14:30], []byte{0}) < 8
}

// endsZip reports whether tail ends with a zip archive's last record and its comment.
func endsZip(tail []byte) bool {
	const recordSize = 22
	at := bytes.LastIndex(tail, []byte("PK\x05\x06"))
	comment := len(tail) - at - recordSize
	return at >= 0 && comment >= 0 && int(binary.LittleEndian.Uint16(tail[at+recordSize-2:])) == comment
}
