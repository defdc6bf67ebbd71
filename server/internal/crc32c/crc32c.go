// Package crc32c computes the CRC-32C of block data. Its results equal those of hash/crc32, which
// it uses unless the processor can multiply 512-bit vectors without carries.
package crc32c

import "hash/crc32"

var table = crc32.MakeTable(crc32.Castagnoli)

// Checksum returns the CRC-32C of p.
func Checksum(p []byte) uint32 { return Update(0, p) }

const blockSize = 4096

var zerosSum = crc32.Checksum(make([]byte, blockSize), table)

// Block returns the stored checksum of the 4 KiB at the start of p. It is 0 for zeros; see
// server/image/CHECKSUMS.md.
func Block(p []byte) uint32 {
	return Update(Checksum(p[blockSize-4:blockSize]), p[:blockSize-4]) ^ zerosSum
}
