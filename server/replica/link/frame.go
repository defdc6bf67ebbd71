package link

import (
	"encoding/binary"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// opcode is a request's operation on the wire.
type opcode uint8

const (
	opPing opcode = iota + 1
	opRead
	opWrite
	opTrim
	opZero
	opSeal
	opAllocate
	opGrow
	opSync
	opStatus
	opClearDirtyBits
	opDirtyExtents
	opDigest
	opRestore
	opGrantLease
	opEndLease
	opArrive
	opSettle
	opStartClone
	opFinishClone
	opAbortClone
	opFill
	opOffer
	opIsHole
	opStartTLS
	opInspect
	opResolve
	opStale
	opStoreLayout
	opChainedSync
	opStoreStamp
	opFetch
	opCompare
	opName
	opBind
	opEnd // no opcode; one more than the last
)

const (
	_          = 1 << iota // not used
	flagNoHole             // for opZero
	flagEqual              // for opClearDirtyBits
	flagRenew              // for opSeal
	flagHeir               // for opSeal
	flagDirty              // for opFill and opOffer
	// flagSecured, in a request or a reply, says that TLS protects the payload instead of a checksum.
	flagSecured
	flagChecksums // for opSeal

	flagUncached    = flagChecksums // for opInspect and opFetch
	flagData        = flagDirty     // for opFetch: the reply has the blocks too
	flagLayouts     = flagDirty     // for opSeal
	flagSyncFollows = flagDirty     // for opWrite: the next request is an opChainedSync
	flagSnapshot    = flagEqual     // for opStartClone
	flagIdentical   = flagRenew     // for opStartClone
	flagExpire      = flagHeir      // for opClearDirtyBits, with flagEqual
	flagBaselines   = flagHeir      // for opStartClone: the extent groups are followed by baselines
	flagDescribed   = flagDirty     // for opStartClone, which requires it: the payload ends with a description
)

const (
	requestSize = 56 // bytes of a request's header
	replySize   = 24 // bytes of a reply's header

	// maxRequests and maxBytes are the flow-control window, which limits a client's outstanding
	// requests. maxBytes counts payloads and requested read data.
	maxRequests = 1024
	maxBytes    = 2 * block.MaxPayload

	maxText   = 1 << 10 // bytes of an error's text
	maxStatus = 16384   // descriptors per reply
	maxDigest = 1 << 30 // bytes compared by one request
	maxName   = 4 << 10 // bytes of a new volume's name

	volumeSize      = 16 // bytes of a volume's id
	statusSize      = 16 // bytes of a descriptor
	dirtyExtentSize = 12 // bytes of an extent's dirty-bit entry

	blockSetSize = 32 // bytes of a block.BlockSet
)

var le = binary.LittleEndian

// request is a request's header.
type request struct {
	op         opcode
	flags      uint8
	channel    uint16 // on a trunk, the link whose replica is meant; otherwise 0
	payload    int    // bytes that follow
	cookie     uint64 // echoed in the reply; 0 for pings only
	generation block.Generation
	// number is the sequence for mutations and ClearDirtyBits, the limit for status, the seed
	// for digest, Seal.Admitted for seal, the count of extent groups to keep for settle, the
	// new volume's generation for StartClone, the stamp to store, and the channel to bind.
	number uint64
	offset int64 // of the range; seal: Seal.Moved; StartClone: length of the name
	length int64 // of the range; seal and grow: the volume's size; StartClone: the clone's size
}

// reply is a reply's header.
type reply struct {
	status  uint16 // 0: success; otherwise see errors.go, and the payload is the message
	flags   uint16
	payload int
	cookie  uint64
}

// The flags of a reply, besides flagSecured.
const (
	flagCongested = 1 // the disk is working off a backlog
	flagShared    = 2 // several volumes are using the disk
)

func checksum(p []byte) uint32 { return crc32c.Checksum(p) }

func payloadSum(flags uint16, payload []byte) uint32 {
	if flags&flagSecured != 0 {
		return 0
	}
	return checksum(payload)
}

// put writes the header of a request with this payload.
func (r *request) put(p []byte, payload []byte) {
	_ = p[requestSize-1]
	p[0], p[1] = byte(r.op), r.flags
	le.PutUint16(p[2:], r.channel)
	le.PutUint32(p[4:], uint32(len(payload)))
	le.PutUint64(p[8:], r.cookie)
	le.PutUint64(p[16:], uint64(r.generation))
	le.PutUint64(p[24:], r.number)
	le.PutUint64(p[32:], uint64(r.offset))
	le.PutUint64(p[40:], uint64(r.length))
	le.PutUint32(p[48:], payloadSum(uint16(r.flags), payload))
	le.PutUint32(p[52:], checksum(p[:52]))
}

// decodeRequest reads a request's header, and the checksum that its payload must have. An error
// ends the connection.
func decodeRequest(p []byte) (r request, sum uint32, err error) {
	_ = p[requestSize-1]
	if le.Uint32(p[52:]) != checksum(p[:52]) {
		return r, 0, errChecksum
	}
	r = request{
		op: opcode(p[0]), flags: p[1], channel: le.Uint16(p[2:]), payload: int(le.Uint32(p[4:])), cookie: le.Uint64(p[8:]),
		generation: block.Generation(le.Uint64(p[16:])), number: le.Uint64(p[24:]),
		offset: int64(le.Uint64(p[32:])), length: int64(le.Uint64(p[40:])),
	}
	if r.cookie == 0 && r.op != opPing {
		return r, 0, fmt.Errorf("%w: a request without a cookie", block.ErrInvalid)
	}
	return r, le.Uint32(p[48:]), r.check()
}

// check rejects malformed requests. It bounds every value for which a server allocates memory.
func (r *request) check() error {
	// A seal's offset is a generation, and that of a StartClone is checked below.
	if r.offset < 0 || r.length < 0 || r.length > block.MaxVolumeSize || r.op != opSeal && r.op != opStartClone && r.offset > block.MaxVolumeSize-r.length {
		return fmt.Errorf("%w: %d bytes at %d are beyond any volume", block.ErrInvalid, r.length, r.offset)
	}
	ok := false
	switch r.op {
	case opRead:
		ok = r.payload == 0 && r.length > 0 && r.length <= block.MaxPayload
	case opWrite:
		ok = int64(r.payload) == r.length && r.length > 0 && r.length <= block.MaxPayload
	case opFill:
		ok = r.fill().Validate() == nil && int64(r.payload) <= r.length
	case opOffer:
		ok = r.fill().Validate() == nil && r.payload == offerSize(r.length)
	case opInspect:
		ok = r.fill().Validate() == nil && r.payload == 0
	case opFetch:
		ok = r.fill().Validate() == nil && r.payload == blockSetSize
	case opCompare:
		ok = r.length > 0 && r.length <= block.MaxDiff && r.payload == comparisonSize+blockSets(r.length)*blockSetSize
	case opResolve:
		ok = r.payload%verdictSize == 0 && r.payload <= maxBlocks*verdictSize
	case opStoreLayout:
		ok = r.payload <= block.MaxLayoutSize
	case opTrim, opZero, opIsHole:
		ok = r.payload == 0 && r.length > 0
	case opSeal:
		ok = r.payload%4 == 0 && r.payload <= block.MaxPayload && r.payload >= stampSize
	case opAllocate, opRestore, opArrive:
		ok = r.payload%4 == 0 && r.payload <= block.MaxPayload
	case opSettle:
		ok = r.payload%4 == 0 && r.payload <= block.MaxPayload && r.number <= uint64(r.payload/4)
	case opStartClone:
		words := int64(r.payload) - volumeSize - r.offset
		ok = r.payload <= block.MaxPayload && r.offset <= maxName && words > 0 && words%4 == 0 && r.flags&flagDescribed != 0
	case opFinishClone, opAbortClone:
		ok = r.payload == volumeSize
	case opName, opBind:
		ok = r.payload == len(linkName{}) && r.number <= maxChannels
	case opStatus:
		ok = r.payload == 0 && r.length > 0 && r.number > 0 && r.number <= maxStatus
	case opDigest:
		ok = r.payload == 0 && r.length > 0 && r.length <= maxDigest
	case opPing, opGrow, opSync, opChainedSync, opClearDirtyBits, opDirtyExtents, opGrantLease, opEndLease, opStartTLS, opStale, opStoreStamp:
		ok = r.payload == 0
	}
	if !ok || r.channel != 0 && !r.suitsTrunk() {
		return fmt.Errorf("%w: request %d of %d bytes at %d with a payload of %d", block.ErrInvalid, r.op, r.length, r.offset, r.payload)
	}
	return nil
}

// checkWith is check for a request that is about to be sent with this payload or read buffer.
func (r *request) checkWith(data []byte) error {
	err := r.check()
	if err == nil && r.op == opRead && int64(len(data)) != r.length {
		err = fmt.Errorf("%w: a read of %d bytes into %d", block.ErrInvalid, r.length, len(data))
	}
	return err
}

// weight returns the bytes that a request counts against the window.
func (r *request) weight() int64 {
	if r.op == opRead || r.op == opFetch && r.flags&flagData != 0 {
		return r.length
	}
	return int64(r.payload)
}

// maxAnswer returns the maximum payload of a successful reply, in bytes. It is exact for a read.
func (r *request) maxAnswer() int {
	switch r.op {
	case opRead:
		return int(r.length)
	case opStatus:
		return int(r.number) * statusSize
	case opDigest:
		return digests(r.length) * 8
	case opFill, opOffer:
		return blockSetSize
	case opIsHole:
		return 1
	case opInspect:
		return maxBlocks * inspectedSize
	case opFetch:
		return maxBlocks*inspectedSize + int(r.length)
	case opCompare:
		return blockSets(r.length) * blockSetSize
	case opSeal, opDirtyExtents, opStale:
		return block.MaxPayload
	}
	return 0
}

// digests returns the number of checksums that cover length bytes.
func digests(length int64) int { return int((length + block.DigestBlock - 1) / block.DigestBlock) }

// put writes the header of a reply with this payload.
func (r *reply) put(p []byte, payload []byte) {
	_ = p[replySize-1]
	le.PutUint16(p[0:], r.status)
	le.PutUint16(p[2:], r.flags)
	le.PutUint32(p[4:], uint32(len(payload)))
	le.PutUint64(p[8:], r.cookie)
	le.PutUint32(p[16:], payloadSum(r.flags, payload))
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

// A chained sync is sent together with a write, and begins when that write has ended. Each of the
// two requests has its own reply.

// checkChain is check for a request that a chained sync follows.
func (r *request) checkChain() error {
	if r.op != opWrite {
		return fmt.Errorf("%w: a sync can be chained only to a write", block.ErrUnsupported)
	}
	return r.check()
}

// syncFollows reports whether the next request is this write's chained sync.
func (r *request) syncFollows() bool { return r.op == opWrite && r.flags&flagSyncFollows != 0 }

var errChain = fmt.Errorf("%w: a chained sync must directly follow the write that announces it", block.ErrInvalid)

// fitsChain reports whether a request is a chained sync exactly if one is due, and then belongs to
// its write.
func (c *conn) fitsChain(r *request) bool {
	if write := c.chained; write != nil {
		return r.op == opChainedSync && r.generation == write.generation && r.channel == write.channel
	}
	return r.op != opChainedSync
}
