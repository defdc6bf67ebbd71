package socket

import (
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/tls"
	"errors"
	"fmt"
	"hash"
)

const nonceSize = 12

// TrafficKey protects one direction of a TLS 1.3 connection.
type TrafficKey struct {
	Key, IV []byte

	suite      uint16
	nextSecret []byte // of the key that follows a key update
}

// deriveKey implements RFC 8446, sections 7.2 and 7.3.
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
	key := TrafficKey{Key: expand("key", keySize), IV: expand("iv", nonceSize), suite: suite, nextSecret: expand("traffic upd", len(secret))}
	return key, failure
}
