package transfer

import (
	"bufio"
	"cmp"
	"compress/bzip2"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"
	"github.com/ulikunitz/xz/lzma"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

// pipeReader reads a pipe until a context ends.
type pipeReader struct {
	ctx  context.Context
	file *os.File
}

// Read polls, because nothing interrupts a read of an inherited, blocking descriptor.
func (r pipeReader) Read(p []byte) (int, error) {
	const pollMillis = 100
	for r.ctx.Err() == nil {
		ready, err := unix.Poll([]unix.PollFd{{Fd: int32(r.file.Fd()), Events: unix.POLLIN}}, pollMillis)
		if ready > 0 || err != nil && !errors.Is(err, unix.EINTR) {
			return r.file.Read(p)
		}
	}
	return 0, r.ctx.Err()
}

// stream is one pass over an image that can be read only in order. It ends with io.EOF only if the
// decompressor is satisfied, and the image is as long as its header says and has no foreign footer.
type stream struct {
	ctx         context.Context
	name        string
	raw         bool
	compression string // "": none
	from        io.Reader
	header      header // the image's; zero until the first bytes have been examined
	length      int64  // of what has been read
	tail        []byte // the last tailSize bytes
	err         error  // of the last read; final
}

func newStream(ctx context.Context, name string, source io.Reader, raw bool) *stream {
	buffered := bufio.NewReaderSize(source, 64<<10)
	s := &stream{ctx: ctx, name: name, raw: raw}
	magic, err := buffered.Peek(magicSize)
	if !raw {
		s.compression = compressionOf(magic)
	}
	if err == nil || errors.Is(err, io.EOF) {
		s.from, err = decompress(s.compression, buffered)
	}
	if err != nil {
		s.err = s.explain(err)
	}
	return s
}

// content names the image in messages.
func (s *stream) content() string {
	if s.compression == "" {
		return s.name
	}
	return "the decompressed content of " + s.name
}

func (s *stream) Read(p []byte) (int, error) {
	if s.err = cmp.Or(s.err, s.ctx.Err()); s.err != nil {
		return 0, s.err
	}
	n, err := s.from.Read(p)
	s.length += int64(n)
	s.tail = append(s.tail, p[max(0, n-tailSize):n]...)
	s.tail = slices.Delete(s.tail, 0, max(0, len(s.tail)-tailSize))
	switch {
	case err == nil:
	case err != io.EOF:
		s.err = s.explain(err)
	case s.raw:
		s.err = io.EOF
	default:
		s.err = cmp.Or(s.checkRaw(nil, s.tail), s.checkLength(s.length), io.EOF)
	}
	return n, s.err
}

// explain never wraps io.EOF or io.ErrUnexpectedEOF, which callers take for the image's end.
func (s *stream) explain(err error) error {
	if _, ofFile := errors.AsType[*os.PathError](err); ofFile || s.ctx.Err() != nil {
		return cmp.Or(s.ctx.Err(), fileError(err))
	}
	if feature := unsupportedFeature(err); feature != "" {
		return fmt.Errorf("%w: %s uses %s, which is unsupported: decompress it first with `%s -d`", block.ErrFormat, s.name, feature, s.compression)
	}
	if isTrailer(err) { // to ignore it could drop the rest of the image
		return fmt.Errorf("%w: %s has trailing bytes after complete %s data, which holds %d bytes: they may be a signature or padding, "+
			"or more data with a damaged start; if the file matches its published checksum, decompress it first with `%s -dc`",
			block.ErrFormat, s.name, s.compression, s.length, s.compression)
	}
	doubt := ""
	if s.compression != "gzip" && errors.Is(err, io.ErrUnexpectedEOF) { // the other decoders report both alike
		doubt = ", or has trailing bytes that are too few to start a stream"
	}
	return fmt.Errorf("%w: %s is truncated or damaged (%v)%s: get it again, or, if `%s -t` accepts it, decompress it first",
		block.ErrCorrupt, s.name, err, doubt, s.compression)
}

// errOverflow reports that a stream has more bytes than its volume.
var errOverflow = errors.New("the image is larger than the volume")

// copyStream writes an image of at most size bytes, and returns its length. It reads one batch while
// it writes the previous one.
func copyStream(ctx context.Context, from io.Reader, to backup.Sink, size int64, report backup.ProgressFunc) (length int64, _ error) {
	const batchSize = batchPieces / 2 * pieceSize
	var writes errgroup.Group
	p, other := make([]byte, batchSize), make([]byte, batchSize)
	for n := batchSize; n == batchSize; p, other = other, p {
		var err error
		if n, err = io.ReadFull(from, p); err == io.EOF || errors.Is(err, io.ErrUnexpectedEOF) {
			err = nil
		}
		if err := cmp.Or(writes.Wait(), err, ctx.Err()); err != nil {
			return 0, err
		}
		if length+int64(n) > size {
			return 0, errOverflow
		}
		if err := report(backup.Progress{Size: size, Offset: length, Data: length}); err != nil {
			return 0, err
		}
		clear(p[n:])
		next := length
		for piece := range slices.Chunk(p[:roundUp(int64(n))], pieceSize) {
			at := next
			writes.Go(func() error { return backup.WriteSparse(ctx, to, piece, at) })
			next += pieceSize
		}
		length += int64(n)
	}
	return length, writes.Wait()
}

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
