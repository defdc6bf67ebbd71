package socket

import "encoding/binary"

// The record format of RFC 8446, section 5. Sizes are in bytes.
const (
	headerSize = 5
	tagSize    = 16
	maxContent = 16 << 10
	maxRecord  = headerSize + maxContent + 256

	typeAlert     = 21
	typeHandshake = 22
	typeData      = 23
)

// recordSize returns the size of a record, including its header.
func recordSize(header []byte) int { return headerSize + int(binary.BigEndian.Uint16(header[3:])) }

// records encrypts and decrypts a connection's records in memory. One goroutine may open while
// another seals. After an error, that direction must not be used again.
type records interface {
	// seal appends a data record to batch, and any control records that are due. The content may
	// lie in batch's spare capacity, headerSize bytes after its end.
	seal(batch, content []byte) ([]byte, error)
	// sealEnd appends the alert that ends the stream.
	sealEnd(batch []byte) ([]byte, error)
	// open decrypts a record into dst, and returns the length of its data, which may be zero. dst
	// holds at least the record without its header and tag. It is either separate from the record,
	// or starts at the end of the header.
	open(dst, record []byte) (int, error)
}
