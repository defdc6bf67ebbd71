package transfer

import (
	"bufio"
	"cmp"
	"compress/bzip2"
	"errors"
	"io"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"
	"github.com/ulikunitz/xz/lzma"
)

// magicSize is how many bytes compressionOf needs.
const magicSize = 10

const gzipMagic = "\x1f\x8b\x08"

// maxWindow limits a decompressor's memory. It is the window of `zstd --long=31`, the largest that
// zstd or xz writes.
const maxWindow = 2 << 30

// compressionOf names the compression of the data that starts with head, or returns "".
func compressionOf(head []byte) string {
	if has(head, 1, "\x2a\x4d\x18") && head[0]&0xf0 == 0x50 { // a skippable frame, as of pzstd
		return "zstd"
	}
	return match(head, []signature{
		{0, gzipMagic, "gzip"},
		{0, "\x28\xb5\x2f\xfd", "zstd"},
		{0, "\xfd7zXZ\x00", "xz"},
		{4, "1AY&SY", "bzip2"},
		{4, "\x17\x72\x45\x38\x50\x90", "bzip2"}, // the first stream is empty
	})
}

// decompress returns a reader that ends with io.EOF only after the data's trailer. It starts no
// goroutine, so it needs no closing.
func decompress(compression string, from *bufio.Reader) (io.Reader, error) {
	switch compression {
	case "gzip":
		r := &paddedGzip{from: from}
		return r, r.openMember()
	case "zstd":
		return zstd.NewReader(from, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxWindow))
	case "xz":
		return xz.ReaderConfig{DictCap: maxWindow}.NewReader(&endsOnce{from: from})
	case "bzip2":
		return bzip2.NewReader(from), nil
	}
	return from, nil
}

// unsupportedFeature names the valid feature that a decompressor has refused, or returns "".
func unsupportedFeature(err error) string {
	switch {
	case errors.Is(err, zstd.ErrWindowSizeExceeded), errors.Is(err, zstd.ErrDecoderSizeExceeded):
		return "a zstd window or block above the limit"
	case errors.As(err, new(*lzma.ErrDictSize)):
		return "an xz dictionary above the limit"
	case errors.Is(err, zstd.ErrUnknownDictionary):
		return "a zstd dictionary"
	case err.Error() == "xz: unsupported filter count", err.Error() == "xz: invalid filter id": // it has no sentinels
		return "an xz filter such as --x86 or --delta"
	}
	return ""
}

// errTrailer reports bytes after a gzip member that do not start another.
var errTrailer = errors.New("trailing bytes")

// isTrailer reports whether a decompressor has met something else where another stream could start.
// The first stream's magic has been verified before.
func isTrailer(err error) bool {
	return errors.Is(err, errTrailer) || errors.Is(err, zstd.ErrMagicMismatch) ||
		errors.Is(err, bzip2.StructuralError("bad magic value in continuation file")) || err.Error() == "xz: invalid header magic bytes"
}

// paddedGzip reads gzip members. Like gzip, it accepts zeros after the last, as tapes and
// `dd conv=sync` add them.
type paddedGzip struct {
	from   *bufio.Reader
	member gzip.Reader
}

func (r *paddedGzip) Read(p []byte) (n int, err error) {
	for n == 0 && err == nil && len(p) > 0 {
		if n, err = r.member.Read(p); errors.Is(err, io.EOF) {
			err = r.nextMember()
		}
	}
	return n, err
}

// nextMember returns io.EOF if at most zeros are left.
func (r *paddedGzip) nextMember() error {
	next, err := r.from.Peek(len(gzipMagic))
	if len(next) > 0 && strings.HasPrefix(gzipMagic, string(next)) {
		return r.openMember()
	}
	if len(next) > 0 && errors.Is(err, io.EOF) {
		err = nil
	}
	for b := byte(0); b == 0 && err == nil; {
		b, err = r.from.ReadByte()
	}
	return cmp.Or(err, errTrailer)
}

func (r *paddedGzip) openMember() error {
	err := r.member.Reset(r.from)
	if r.member.Multistream(false); errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// endsOnce fails a read after the end. Package xz takes an end within a block's header for the end
// of a stream, and then looks for another. Whole data makes it meet the end only once.
type endsOnce struct {
	from  io.Reader
	ended bool
}

func (r *endsOnce) Read(p []byte) (int, error) {
	if r.ended {
		return 0, io.ErrUnexpectedEOF
	}
	n, err := r.from.Read(p)
	r.ended = n == 0 && errors.Is(err, io.EOF)
	return n, err
}
