package socket

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/subtle"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
)

// KeyLimit is the number of bytes on the wire after which a TLSConn updates its AES-GCM sending
// key. It equals 2^24 full records; RFC 8446, section 5.5, allows 2^24.5.
const KeyLimit = 256 << 30

const (
	messageHeaderSize = 4
	messageTicket     = 4
	messageKeyUpdate  = 24

	alertWarning     = 1
	alertCloseNotify = 0
)

var (
	errForged    = errors.New("tls: a record failed authentication")
	errMalformed = errors.New("tls: the peer sent a malformed or unexpected record")
)

// gcmRecords protects records with crypto/cipher's AES-GCM. Unlike a tls.Conn it updates its key,
// and works in its caller's buffers.
type gcmRecords struct {
	in, out   gcmKey
	limit     int64       // KeyLimit
	message   []byte      // the received part of a handshake message
	requested atomic.Bool // the peer has asked for a key update
}

// gcmKey is the state of one direction.
type gcmKey struct {
	key      TrafficKey
	aead     cipher.AEAD
	sequence uint64
	sealed   int64 // bytes
	nonce    [nonceSize]byte
}

func newGCMRecords(send, receive TrafficKey) (*gcmRecords, error) {
	r := &gcmRecords{limit: KeyLimit}
	return r, errors.Join(r.out.set(send), r.in.set(receive))
}

func (k *gcmKey) set(key TrafficKey) error {
	block, err := aes.NewCipher(key.Key)
	if err != nil {
		return err
	}
	aead, err := cipher.NewGCM(block)
	*k = gcmKey{key: key, aead: aead}
	return err
}

func (k *gcmKey) update() error {
	next, err := deriveKey(k.key.suite, k.key.nextSecret)
	if err != nil {
		return err
	}
	return k.set(next)
}

// nextNonce uses up a sequence number.
func (k *gcmKey) nextNonce() []byte {
	clear(k.nonce[:])
	binary.BigEndian.PutUint64(k.nonce[nonceSize-8:], k.sequence)
	subtle.XORBytes(k.nonce[:], k.nonce[:], k.key.IV)
	k.sequence++
	return k.nonce[:]
}

// seal appends one record to batch. Content that is already in place is not copied.
func (k *gcmKey) seal(batch, content []byte, kind byte) []byte {
	size := len(content) + 1 + tagSize
	k.sealed += int64(headerSize + size)
	batch = append(slices.Grow(batch, headerSize+size), typeData, 3, 3, byte(size>>8), byte(size))
	body := len(batch)
	inner := append(append(batch[body:], content...), kind)
	return k.aead.Seal(batch, k.nextNonce(), inner, batch[body-headerSize:])
}

func (r *gcmRecords) seal(batch, content []byte) ([]byte, error) {
	if r.out.sealed >= r.limit || r.requested.Load() {
		r.requested.Store(false)
		content = bytes.Clone(content) // the key update takes its place
		batch = r.out.seal(batch, []byte{messageKeyUpdate, 0, 0, 1, 0}, typeHandshake)
		if err := r.out.update(); err != nil {
			return nil, err
		}
	}
	return r.out.seal(batch, content, typeData), nil
}

func (r *gcmRecords) sealEnd(batch []byte) ([]byte, error) {
	return r.out.seal(batch, []byte{alertWarning, alertCloseNotify}, typeAlert), nil
}

func (r *gcmRecords) open(dst, record []byte) (int, error) {
	inner, err := r.in.aead.Open(dst[:0], r.in.nextNonce(), record[headerSize:], record[:headerSize])
	if err != nil {
		return 0, errForged
	}
	n := len(bytes.TrimRight(inner, "\x00")) - 1 // the content's type precedes the padding
	if n < 0 || len(inner) > maxContent+1 || record[0] != typeData {
		return 0, errMalformed
	}
	switch content, kind := inner[:n], inner[n]; {
	case kind == typeHandshake && n > 0:
		return 0, r.receiveMessages(content)
	case len(r.message) > 0: // nothing may interrupt a message
	case kind == typeData:
		return n, nil
	case kind == typeAlert && n == 2 && content[1] == alertCloseNotify:
		return 0, io.EOF
	case kind == typeAlert && n == 2:
		return 0, fmt.Errorf("remote error: %w", tls.AlertError(content[1]))
	}
	return 0, errMalformed
}

// receiveMessages follows key updates and ignores session tickets. A message may span records.
func (r *gcmRecords) receiveMessages(content []byte) error {
	for r.message = append(r.message, content...); len(r.message) >= messageHeaderSize; {
		m := r.message
		size := messageHeaderSize + int(binary.BigEndian.Uint32(m)&(1<<24-1))
		switch {
		case size > maxHandshake:
			return errMalformed
		case size > len(m):
			return nil
		case m[0] == messageTicket:
			r.message = m[size:]
		case m[0] == messageKeyUpdate && size == messageHeaderSize+1 && size == len(m) && m[size-1] <= 1:
			if m[size-1] == 1 {
				r.requested.Store(true)
			}
			r.message = nil
			return r.in.update()
		default:
			return errMalformed
		}
	}
	return nil
}
