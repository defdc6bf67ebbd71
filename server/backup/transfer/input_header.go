package transfer

import (
	"bytes"
	"encoding/binary"
	"math"
	"math/bits"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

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
