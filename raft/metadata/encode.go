package metadata

import (
	"bufio"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash"
	"io"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	snapshotMagic  = "GABIONMS"
	snapshotFormat = 1
	headerSize     = len(snapshotMagic) + 4 + 4

	extentGroupsPerRecord = 4096    // in one SnapshotExtentGroups
	maxRecord             = 8 << 20 // bytes; a record's parts are bounded far below
	maxWindow             = 8 << 20 // bytes of zstd history that a reader is willing to keep
)

// Encode writes a state as a snapshot. It only reads v and blocks no other operation. The output
// contains attachment tokens, so only the server may be able to read it. Errors come from w.
func Encode(w io.Writer, v *View) error {
	header := binary.BigEndian.AppendUint32([]byte(snapshotMagic), snapshotFormat)
	header = binary.BigEndian.AppendUint32(header, uint32(v.level))
	if _, err := w.Write(header); err != nil {
		return fmt.Errorf("snapshot header: %w", err)
	}
	z, err := zstd.NewWriter(w, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedDefault), zstd.WithWindowSize(1<<20))
	if err != nil {
		return fmt.Errorf("snapshot compression: %w", err)
	}
	defer z.Close()
	buffered := bufio.NewWriterSize(z, 1<<16)
	e := &encoder{w: buffered, digest: sha256.New()}
	e.state(v)
	e.tail()
	if e.err != nil {
		return fmt.Errorf("snapshot records: %w", e.err)
	}
	if err := cmp.Or(buffered.Flush(), z.Close()); err != nil {
		return fmt.Errorf("snapshot: %w", err)
	}
	return nil
}

// encoder writes records, each after its length, and stops at the first error.
type encoder struct {
	w       io.Writer
	digest  hash.Hash // of what was written
	records uint64
	buf     []byte
	err     error
}

func (e *encoder) put(r *metapb.SnapshotRecord) {
	if e.err != nil {
		return
	}
	size := proto.Size(r)
	e.buf = binary.AppendUvarint(e.buf[:0], uint64(size))
	if e.buf, e.err = (proto.MarshalOptions{Deterministic: true}).MarshalAppend(e.buf, r); e.err != nil {
		return
	}
	e.digest.Write(e.buf)
	e.records++
	_, e.err = e.w.Write(e.buf)
}

func (e *encoder) state(v *View) {
	e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Head{Head: &metapb.SnapshotHead{
		Index: v.index, Cluster: v.cluster, ForgottenEvents: v.events.forgotten, Rebalance: v.rebalance, Security: v.security, Epoch: v.epoch,
		Settings: v.settings}}})
	for n := range values(v.nodes) {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Node{Node: n}})
	}
	for id := range v.DisksByNumber() {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Disk{Disk: v.Disk(id)}})
	}
	for vol := range values(v.volumes) {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Volume{Volume: &metapb.SnapshotVolume{
			Volume: vol.Volume, Grant: vol.grant, Replicas: vol.records, Attachments: vol.attachments, Move: vol.move}}})
		e.extentGroups(vol.extentGroups)
	}
	for id, index := range v.Tombstones() {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Tombstone{Tombstone: &metapb.SnapshotTombstone{
			VolumeId: id.String(), Index: index}}})
	}
	for _, event := range v.events.kept {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Event{Event: event}})
	}
	for c := range values(v.consumers) {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Consumer{Consumer: c}})
	}
	for _, g := range v.archive.groups() {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Archived{Archived: g}})
	}
	for o := range values(v.outages) {
		e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Outage{Outage: o}})
	}
}

// extentGroups writes extent groups in chunks, each with a uniform replica count.
func (e *encoder) extentGroups(m *extentGroups) {
	chunk, width := &metapb.SnapshotExtentGroups{}, 0
	flush := func() {
		if len(chunk.Index) > 0 {
			e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_ExtentGroups{ExtentGroups: chunk}})
		}
		chunk.Index, chunk.Disk = chunk.Index[:0], chunk.Disk[:0]
	}
	for index, r := range entries(m) {
		if n := r.count(); n != width || len(chunk.Index) == extentGroupsPerRecord {
			flush()
			width = n
		}
		chunk.Index = append(chunk.Index, uint32(index))
		for _, number := range r[:width] {
			chunk.Disk = append(chunk.Disk, uint32(number))
		}
	}
	flush()
}

// count is how many disks an extent group has; they come first.
func (r replicas) count() int {
	n := 0
	for n < len(r) && r[n] != 0 {
		n++
	}
	return n
}

func (e *encoder) tail() {
	e.put(&metapb.SnapshotRecord{Kind: &metapb.SnapshotRecord_Tail{Tail: &metapb.SnapshotTail{
		Records: e.records, Digest: e.digest.Sum(nil)}}})
}
