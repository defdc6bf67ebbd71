package socket

import (
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"strings"
)

const (
	// KeyLimit is the Usage at which a connection should be replaced, because crypto/tls never
	// starts a key update. It equals 2^24 full records.
	KeyLimit = 256 << 30
	// maxKeyUsage ends an outgoing connection before the 2^24.5 full records that RFC 8446, section
	// 5.5, allows for AES-GCM.
	maxKeyUsage = 352 << 30

	nonceSize = 12
)

var errKeyWorn = errors.New("tls: the connection has reached the limit of its keys; reconnect")

// TrafficKey lets the kernel protect one direction of a TLS 1.3 connection.
type TrafficKey struct{ Key, IV []byte }

// secretLog collects one connection's traffic secrets in memory, by label.
type secretLog map[string][]byte

// Write takes one line of the NSS key log format: a label, the client's random value and a secret.
func (l secretLog) Write(line []byte) (_ int, err error) {
	if fields := strings.Fields(string(line)); len(fields) == 3 {
		l[fields[0]], err = hex.DecodeString(fields[2])
	}
	return len(line), err
}

// deriveKey implements RFC 8446, section 7.3.
func deriveKey(suite uint16, secret []byte) (TrafficKey, error) {
	var digest func() hash.Hash
	var keySize int
	switch suite {
	case tls.TLS_AES_128_GCM_SHA256:
		digest, keySize = sha256.New, 16
	case tls.TLS_AES_256_GCM_SHA384:
		digest, keySize = sha512.New384, 32
	case tls.TLS_CHACHA20_POLY1305_SHA256:
		digest, keySize = sha256.New, 32
	}
	if digest == nil || len(secret) != digest().Size() {
		return TrafficKey{}, fmt.Errorf("tls: no traffic secret for %s", tls.CipherSuiteName(suite))
	}
	var failure error
	expand := func(label string, size int) []byte {
		label = "tls13 " + label
		info := string([]byte{0, byte(size), byte(len(label))}) + label + "\x00"
		value, err := hkdf.Expand(digest, secret, info, size)
		failure = errors.Join(failure, err)
		return value
	}
	key := TrafficKey{Key: expand("key", keySize), IV: expand("iv", nonceSize)}
	return key, failure
}
