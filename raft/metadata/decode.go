package metadata

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"

	"github.com/benbjohnson/immutable"
	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Decode reads a whole snapshot and returns a state that satisfies all invariants. It returns
// ErrNewer, after reading only the header, for a snapshot of a newer release, and ErrCorrupt for
// anything invalid. Memory use is bounded by the actual content, not by declared lengths.
func Decode(r io.Reader) (*View, error) {
	var header [headerSize]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, corrupt("its header is truncated: %v", err)
	}
	if string(header[:len(snapshotMagic)]) != snapshotMagic {
		return nil, corrupt("it does not begin with %q", snapshotMagic)
	}
	format, level := binary.BigEndian.Uint32(header[8:]), binary.BigEndian.Uint32(header[12:])
	if format > snapshotFormat || level > Level {
		return nil, fmt.Errorf("%w: the state snapshot has format %d and feature level %d, this binary reads %d and %d: upgrade this server",
			ErrNewer, format, level, snapshotFormat, Level)
	}
	if format == 0 || level == 0 {
		return nil, corrupt("it has format %d and level %d", format, level)
	}
	z, err := zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxWindow))
	if err != nil {
		return nil, corrupt("%v", err)
	}
	defer z.Close()
	d := &decoder{r: bufio.NewReaderSize(z, 1<<16), digest: sha256.New(), load: &loader{v: draft{View: *emptyView()}}}
	d.load.v.level = rules(level)
	if err := d.all(); err != nil {
		return nil, err
	}
	return d.load.finish()
}

func corrupt(format string, args ...any) error {
	return fmt.Errorf("%w: the state snapshot is not usable: %s", block.ErrCorrupt, fmt.Sprintf(format, args...))
}

type decoder struct {
	r       *bufio.Reader
	digest  hash.Hash
	records uint64
	buf     bytes.Buffer
	load    *loader
}

// all reads up to the tail, verifies it, and requires the stream to end there.
func (d *decoder) all() error {
	for {
		before := d.digest.Sum(nil)
		record, err := d.next()
		if err != nil {
			return err
		}
		if tail := record.GetTail(); tail != nil {
			if tail.Records != d.records || !bytes.Equal(tail.Digest, before) {
				return corrupt("its records do not match the count and digest in its tail")
			}
			if _, err := d.r.ReadByte(); !errors.Is(err, io.EOF) {
				return corrupt("it has data after its tail")
			}
			return nil
		}
		d.records++
		if err := d.load.add(record); err != nil {
			return err
		}
	}
}

func (d *decoder) next() (*metapb.SnapshotRecord, error) {
	size, err := binary.ReadUvarint(d.r)
	switch {
	case err != nil:
		return nil, corrupt("it ends after %d records: %v", d.records, err)
	case size > maxRecord:
		return nil, corrupt("record %d claims %d bytes", d.records, size)
	}
	d.buf.Reset() // grows with the bytes read, not with the declared size
	if _, err := io.CopyN(&d.buf, d.r, int64(size)); err != nil {
		return nil, corrupt("it ends in record %d: %v", d.records, err)
	}
	d.digest.Write(binary.AppendUvarint(nil, size))
	d.digest.Write(d.buf.Bytes())
	record := &metapb.SnapshotRecord{}
	if err := proto.Unmarshal(d.buf.Bytes(), record); err != nil {
		return nil, corrupt("record %d: %v", d.records, err)
	}
	if name := unknownIn(record.ProtoReflect()); name != "" {
		return nil, corrupt("record %d has an unknown field or value in %s", d.records, name)
	}
	return record, nil
}

// loader builds a View from the records of a snapshot, in their order.
type loader struct {
	v     draft
	stage int // of the newest record; records come in rising stages

	current         *volume // whose extent groups come next
	extentGroups    *immutable.SortedMapBuilder[block.GroupIndex, replicas]
	lastExtentGroup int64
}

// The stages. A volume's extent groups belong to the stage of volumes.
const (
	stageNone = iota
	stageHead
	stageNodes
	stageDisks
	stageVolumes
	stageTombstones
	stageEvents
	stageConsumers
	stageArchive
	stageOutages
)

func (l *loader) add(record *metapb.SnapshotRecord) error {
	switch k := record.GetKind().(type) {
	case *metapb.SnapshotRecord_Head:
		if l.stage != stageNone {
			return corrupt("it has two heads")
		}
		l.v.index, l.v.cluster, l.v.rebalance, l.v.settings = k.Head.Index, k.Head.Cluster, k.Head.Rebalance, k.Head.Settings
		l.v.events.forgotten, l.v.security, l.v.epoch = k.Head.ForgottenEvents, k.Head.Security, k.Head.Epoch
		return l.enter(stageHead)
	case *metapb.SnapshotRecord_Node:
		if l.v.Node(k.Node.Name) != nil {
			return corrupt("node %q is listed twice", k.Node.Name)
		}
		l.v.nodes = l.v.nodes.Set(k.Node.Name, k.Node)
		return l.enter(stageNodes)
	case *metapb.SnapshotRecord_Disk:
		return l.addDisk(k.Disk)
	case *metapb.SnapshotRecord_Volume:
		return l.addVolume(k.Volume)
	case *metapb.SnapshotRecord_ExtentGroups:
		return l.addExtentGroups(k.ExtentGroups)
	case *metapb.SnapshotRecord_Tombstone:
		id, err := parseVolume(k.Tombstone.VolumeId)
		if err != nil {
			return corrupt("%v", err)
		}
		if _, ok := l.v.Tombstone(id); ok {
			return corrupt("tombstone %s is listed twice", id)
		}
		l.v.tombstones = l.v.tombstones.Set(id, k.Tombstone.Index)
		return l.enter(stageTombstones)
	case *metapb.SnapshotRecord_Event:
		l.v.events.kept = append(l.v.events.kept, k.Event)
		return l.enter(stageEvents)
	case *metapb.SnapshotRecord_Consumer:
		if l.v.Consumer(k.Consumer.Name) != nil {
			return corrupt("consumer %q is listed twice", k.Consumer.Name)
		}
		l.v.consumers = l.v.consumers.Set(k.Consumer.Name, k.Consumer)
		return l.enter(stageConsumers)
	case *metapb.SnapshotRecord_Archived:
		topic := topicOf(k.Archived.First, l.v.level)
		l.v.archive[topic] = append(l.v.archive[topic], k.Archived)
		return l.enter(stageArchive)
	case *metapb.SnapshotRecord_Outage:
		if l.v.Outage(k.Outage.Node) != nil {
			return corrupt("the outage of node %q is listed twice", k.Outage.Node)
		}
		l.v.outages = l.v.outages.Set(k.Outage.Node, k.Outage)
		return l.enter(stageOutages)
	}
	return corrupt("it has an empty record")
}

// enter refuses a record that comes too late or before the head.
func (l *loader) enter(stage int) error {
	if stage < l.stage || l.stage == stageNone && stage != stageHead {
		return corrupt("its records are out of order")
	}
	l.stage = stage
	return nil
}

func (l *loader) addDisk(d *metapb.Disk) error {
	id, err := parseDisk(d.Id)
	if err != nil {
		return corrupt("%v", err)
	}
	if l.v.Disk(id) != nil {
		return corrupt("disk %s is listed twice", id)
	}
	l.v.setDisk(id, d)
	return l.enter(stageDisks)
}

func (l *loader) addVolume(r *metapb.SnapshotVolume) error {
	l.endVolume()
	id, err := parseVolume(r.GetVolume().GetId())
	if err != nil {
		return corrupt("%v", err)
	}
	v := &volume{id: id, Volume: r.Volume, grant: r.Grant, records: r.Replicas, attachments: r.Attachments, move: r.Move}
	if _, ok := l.v.volumes.Get(id); ok {
		return corrupt("volume %s is listed twice", id)
	}
	if _, ok := l.v.names.Get(v.Name); ok {
		return corrupt("two volumes are called %q", v.Name)
	}
	if err := cmp.Or(v.Policy.Validate(), v.Wanted().Validate()); err != nil {
		return corrupt("volume %q: %v", v.Name, err)
	}
	if v.Format == metapb.Volume_FORMAT_UNSPECIFIED { // a snapshot of level 1 omits it
		v.Format = metapb.Volume_NONE
	}
	l.v.volumes, l.v.names = l.v.volumes.Set(id, v), l.v.names.Set(v.Name, id)
	l.v.account(v)
	l.current, l.lastExtentGroup = v, -1
	l.extentGroups = immutable.NewSortedMapBuilder[block.GroupIndex, replicas](byExtentGroup{})
	return l.enter(stageVolumes)
}

func (l *loader) addExtentGroups(r *metapb.SnapshotExtentGroups) error {
	if l.current == nil || l.stage != stageVolumes {
		return corrupt("it has extent groups that belong to no volume")
	}
	if len(r.Index) == 0 || len(r.Disk)%len(r.Index) != 0 || len(r.Disk)/len(r.Index) > len(replicas{}) {
		return corrupt("volume %q has %d extent groups on %d disks in one record", l.current.Name, len(r.Index), len(r.Disk))
	}
	width := len(r.Disk) / len(r.Index)
	for i, index := range r.Index {
		if int64(index) <= l.lastExtentGroup {
			return corrupt("the extent groups of volume %q are out of order", l.current.Name)
		}
		l.lastExtentGroup = int64(index)
		var disks replicas
		for j, number := range r.Disk[i*width : (i+1)*width] {
			if number == 0 || int64(number) > int64(len(l.v.numbered)) {
				return corrupt("extent group %d of volume %q is on disk number %d of %d", index, l.current.Name, number, len(l.v.numbered))
			}
			disks[j] = diskNumber(number)
		}
		l.extentGroups.Set(block.GroupIndex(index), disks)
	}
	return nil
}

func (l *loader) endVolume() {
	if l.current != nil {
		l.current.extentGroups = extentGroupsOf(l.extentGroups.Map())
	}
	l.current = nil
}

// finish returns the state if it holds all invariants.
func (l *loader) finish() (*View, error) {
	l.endVolume()
	if l.stage == stageNone {
		return nil, corrupt("it has no head")
	}
	if err := Check(&l.v.View); err != nil {
		return nil, corrupt("%v", err)
	}
	return &l.v.View, nil
}
