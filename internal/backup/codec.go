package backup

import (
	"bytes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/crypto/chacha20poly1305"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	magic = "GBK1"
	// leastStored is less than the size of any envelope.
	leastStored = len(magic) + sha256.Size
	codecJobs   = 4 // compressions or decompressions at once; each holds a few MiB
)

type digest [sha256.Size]byte

// codec converts between content and the stored form of an object.
type codec struct {
	encoder *zstd.Encoder
	decoder *zstd.Decoder
	cipher  cipher.AEAD // nil without encryption, like hashKey
	hashKey []byte
}

func newCodec(k *keys) (*codec, error) {
	var c codec
	var err error
	// The default level stores 3% less of a database, and takes more than twice as long.
	c.encoder, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithAllLitEntropyCompression(true),
		zstd.WithEncoderConcurrency(codecJobs), zstd.WithWindowSize(chunkSize),
		zstd.WithSingleSegment(true), zstd.WithZeroFrames(true), zstd.WithEncoderCRC(false))
	if err == nil {
		c.decoder, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(codecJobs), zstd.WithDecodeAllCapLimit(true),
			zstd.WithDecoderMaxMemory(maxCheckpoint))
	}
	if err == nil && k != nil {
		c.hashKey = k.hash
		c.cipher, err = chacha20poly1305.NewX(k.cipher)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: setting up compression and encryption: %v", block.ErrUnsupported, err)
	}
	return &c, nil
}

// digest identifies content. In an encrypted repository it is keyed, so names confirm no guess.
func (c *codec) digest(content []byte) digest {
	if c.hashKey == nil {
		return sha256.Sum256(content)
	}
	mac := hmac.New(sha256.New, c.hashKey)
	mac.Write(content)
	return digest(mac.Sum(nil))
}

// storedLimit bounds the stored size of that much content.
func storedLimit(content int) int { return content + content/128 + 1024 }

// seal returns the stored form of content, which is valid under this key only.
func (c *codec) seal(key string, content []byte) []byte {
	stored := append(make([]byte, 0, storedLimit(len(content))), magic...)
	if c.cipher == nil {
		stored = c.encoder.EncodeAll(content, stored)
		return append(stored, checksum(key, stored)...)
	}
	nonce := randomBytes(c.cipher.NonceSize())
	header := append(stored, nonce...)
	frame := c.encoder.EncodeAll(content, header)[len(header):]
	return c.cipher.Seal(header, nonce, frame, []byte(key))
}

// open reverses seal. It overwrites stored, and allocates at most limit bytes for the content.
func (c *codec) open(key string, stored []byte, limit int) ([]byte, error) {
	frame, ok := c.authenticate(key, stored)
	if !ok {
		return nil, damaged(key, "fails its checksum")
	}
	var header zstd.Header
	if err := header.Decode(frame); err != nil || !header.HasFCS {
		return nil, damaged(key, "is not a zstd frame with a content size")
	}
	if header.FrameContentSize > uint64(limit) {
		return nil, oversized(key)
	}
	content, err := c.decoder.DecodeAll(frame, make([]byte, 0, header.FrameContentSize))
	if err != nil {
		return nil, damaged(key, "does not decompress")
	}
	return content, nil
}

func (c *codec) authenticate(key string, stored []byte) (frame []byte, ok bool) {
	body, ok := bytes.CutPrefix(stored, []byte(magic))
	if !ok || len(body) < sha256.Size {
		return nil, false
	}
	if c.cipher == nil {
		end := len(stored) - sha256.Size
		return stored[len(magic):end], bytes.Equal(stored[end:], checksum(key, stored[:end]))
	}
	nonce, sealed := body[:c.cipher.NonceSize()], body[c.cipher.NonceSize():]
	frame, err := c.cipher.Open(sealed[:0], nonce, sealed, []byte(key))
	return frame, err == nil
}

func checksum(key string, data []byte) []byte {
	h := sha256.New()
	h.Write(append([]byte(key), 0))
	h.Write(data)
	return h.Sum(nil)
}
