package link

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/gabion-storage/gabion/server/block"
)

// opcode is what a request asks for, as it stands in a frame.
type opcode uint8

const (
	opPing opcode = iota + 1
	opRead
	opWrite
	opTrim
	opZero
	opSeal
	opBirth
	opGrow
	opSync
	opStatus
	opClearMarks
	opMarks
	opDigest
	opRestore
	opPromise
	opEndPromise
	opArrive
	opSettle
	opCut
	opFinishCut
	opEndCut
	opEnd // no opcode; one more than the last
)

const (
	_          = 1 << iota // was a write that is synced
	flagNoHole             // zero
	flagEqual              // clear marks
	flagRenew              // seal
	flagHeir               // seal
)

const (
	requestSize = 56 // bytes of a request's header
	replySize   = 24 // bytes of a reply's header

	// maxRequests and maxBytes are the window: what a client may have sent without having read the answer. The bytes
	// are those of payloads and of the reads' data.
	maxRequests = 1024
	maxBytes    = 2 * block.MaxPayload

	maxText   = 1 << 10 // bytes of an error's text
	maxStatus = 16384   // descriptors of one answer
	maxDigest = 1 << 30 // bytes compared by one request
	maxName   = 4 << 10 // bytes of a new volume's name

	volumeSize = 16 // bytes of a volume's id
	statusSize = 16 // bytes of a descriptor
	marksSize  = 12 // bytes of an extent's marks
)

var (
	le         = binary.LittleEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

// request is a request's header.
type request struct {
	op         opcode
	flags      uint8
	payload    int    // bytes that follow
	cookie     uint64 // comes back with the answer; 0 for pings only
	generation block.Generation
	number     uint64 // write, trim, zero, clear marks: the sequence; status: the limit; digest: the seed; seal: the admission; settle: how many runs are here; cut: the new volume's generation
	offset     int64  // of the range; seal: up to which generation runs were moved away; cut: how long the name is
	length     int64  // of the range; seal and grow: the volume's size; cut: the new one's
}

// reply is a reply's header.
type reply struct {
	status  uint16 // 0: done; else see errors.go, and the payload is its text
	flags   uint16
	payload int
	cookie  uint64
}

// flagCongested in a reply says that the disk is working off a backlog.
const flagCongested = 1

func checksum(p []byte) uint32 { return crc32.Checksum(p, castagnoli) }

// put writes the header of a request with this payload.
func (r *request) put(p []byte, payload []byte) {
	_ = p[requestSize-1]
	p[0], p[1], p[2], p[3] = byte(r.op), r.flags, 0, 0
	le.PutUint32(p[4:], uint32(len(payload)))
	le.PutUint64(p[8:], r.cookie)
	le.PutUint64(p[16:], uint64(r.generation))
	le.PutUint64(p[24:], r.number)
	le.PutUint64(p[32:], uint64(r.offset))
	le.PutUint64(p[40:], uint64(r.length))
	le.PutUint32(p[48:], checksum(payload))
	le.PutUint32(p[52:], checksum(p[:52]))
}

// decodeRequest reads a request's header, and the checksum that its payload must have. An error ends the connection.
func decodeRequest(p []byte) (r request, sum uint32, err error) {
	_ = p[requestSize-1]
	if le.Uint32(p[52:]) != checksum(p[:52]) {
		return r, 0, errChecksum
	}
	r = request{
		op: opcode(p[0]), flags: p[1], payload: int(le.Uint32(p[4:])), cookie: le.Uint64(p[8:]),
		generation: block.Generation(le.Uint64(p[16:])), number: le.Uint64(p[24:]),
		offset: int64(le.Uint64(p[32:])), length: int64(le.Uint64(p[40:])),
	}
	if r.cookie == 0 && r.op != opPing {
		return r, 0, fmt.Errorf("%w: a request without a cookie", block.ErrInvalid)
	}
	return r, le.Uint32(p[48:]), r.check()
}

// check refuses what no client of this package sends: everything a server would allocate for is bounded here.
func (r *request) check() error {
	if r.offset < 0 || r.length < 0 || r.length > block.MaxVolumeSize || r.op != opSeal && r.op != opCut && r.offset > block.MaxVolumeSize-r.length { // a seal's is a generation, a cut's bounded below
		return fmt.Errorf("%w: %d bytes at %d are beyond any volume", block.ErrInvalid, r.length, r.offset)
	}
	ok := false
	switch r.op {
	case opRead:
		ok = r.payload == 0 && r.length > 0 && r.length <= block.MaxPayload
	case opWrite:
		ok = int64(r.payload) == r.length && r.length > 0 && r.length <= block.MaxPayload
	case opTrim, opZero:
		ok = r.payload == 0 && r.length > 0
	case opSeal, opBirth, opRestore, opArrive:
		ok = r.payload%4 == 0 && r.payload <= block.MaxPayload
	case opSettle:
		ok = r.payload%4 == 0 && r.payload <= block.MaxPayload && r.number <= uint64(r.payload/4)
	case opCut:
		runs := int64(r.payload) - volumeSize - r.offset
		ok = r.payload <= block.MaxPayload && r.offset <= maxName && runs >= 0 && runs%4 == 0
	case opFinishCut, opEndCut:
		ok = r.payload == volumeSize
	case opStatus:
		ok = r.payload == 0 && r.length > 0 && r.number > 0 && r.number <= maxStatus
	case opDigest:
		ok = r.payload == 0 && r.length > 0 && r.length <= maxDigest
	case opPing, opGrow, opSync, opClearMarks, opMarks, opPromise, opEndPromise:
		ok = r.payload == 0
	}
	if !ok {
		return fmt.Errorf("%w: request %d of %d bytes at %d with a payload of %d", block.ErrInvalid, r.op, r.length, r.offset, r.payload)
	}
	return nil
}

// weight is what a request takes of the window's bytes.
func (r *request) weight() int64 {
	if r.op == opRead {
		return r.length
	}
	return int64(r.payload)
}

// maxAnswer is the longest payload of a good answer, in bytes. A read's is exactly this long.
func (r *request) maxAnswer() int {
	switch r.op {
	case opRead:
		return int(r.length)
	case opStatus:
		return int(r.number) * statusSize
	case opDigest:
		return digests(r.length) * 8
	case opSeal, opMarks:
		return block.MaxPayload
	}
	return 0
}

// digests is how many sums stand for length bytes.
func digests(length int64) int { return int((length + block.DigestBlock - 1) / block.DigestBlock) }

// put writes the header of a reply with this payload.
func (r *reply) put(p []byte, payload []byte) {
	_ = p[replySize-1]
	le.PutUint16(p[0:], r.status)
	le.PutUint16(p[2:], r.flags)
	le.PutUint32(p[4:], uint32(len(payload)))
	le.PutUint64(p[8:], r.cookie)
	le.PutUint32(p[16:], checksum(payload))
	le.PutUint32(p[20:], checksum(p[:20]))
}

// decodeReply reads a reply's header, and the checksum that its payload must have.
func decodeReply(p []byte) (r reply, sum uint32, err error) {
	_ = p[replySize-1]
	if le.Uint32(p[20:]) != checksum(p[:20]) {
		return r, 0, errChecksum
	}
	r = reply{status: le.Uint16(p[0:]), flags: le.Uint16(p[2:]), payload: int(le.Uint32(p[4:])), cookie: le.Uint64(p[8:])}
	if r.payload > block.MaxPayload || r.status != 0 && r.payload > maxText || r.cookie == 0 && r.payload > 0 {
		return r, 0, fmt.Errorf("%w: a reply with %d bytes", block.ErrInvalid, r.payload)
	}
	return r, le.Uint32(p[16:]), nil
}
