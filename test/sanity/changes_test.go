package sanity

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// listing is a request to the SnapshotMetadata service. Without a base, it asks for the allocated
// ranges.
type listing struct {
	base, target string
	start        int64
	limit        int32
}

// rangeMessage is a message of either stream.
type rangeMessage interface {
	GetBlockMetadataType() csispec.BlockMetadataType
	GetVolumeCapacityBytes() int64
	GetBlockMetadata() []*csispec.BlockMetadata
}

func (r *fixture) open(l listing) (next func() (rangeMessage, error)) {
	if l.base == "" {
		stream := testkit.Must(r.metadata.GetMetadataAllocated(r.t.Context(), &csispec.GetMetadataAllocatedRequest{
			SnapshotId: l.target, StartingOffset: l.start, MaxResults: l.limit,
		}))
		return func() (rangeMessage, error) { return stream.Recv() }
	}
	stream := testkit.Must(r.metadata.GetMetadataDelta(r.t.Context(), &csispec.GetMetadataDeltaRequest{
		BaseSnapshotId: l.base, TargetSnapshotId: l.target, StartingOffset: l.start, MaxResults: l.limit,
	}))
	return func() (rangeMessage, error) { return stream.Recv() }
}

// blocks reads a whole stream, checks it against CSI's rules, and returns the offset of each 4 KiB
// block that it covers.
func (r *fixture) blocks(l listing, capacity int64) (offsets []int64) {
	r.t.Helper()
	next, end := r.open(l), int64(0)
	for messages := 0; ; messages++ {
		m, err := next()
		if errors.Is(err, io.EOF) && messages > 0 {
			return offsets
		}
		if err != nil || m.GetBlockMetadataType() != csispec.BlockMetadataType_VARIABLE_LENGTH || m.GetVolumeCapacityBytes() != capacity ||
			l.limit > 0 && len(m.GetBlockMetadata()) > int(l.limit) {
			r.t.Fatalf("%+v, of %d bytes: message %d is %v, %v", l, capacity, messages, m, err)
		}
		for _, b := range m.GetBlockMetadata() {
			previous := end
			if end = b.GetByteOffset() + b.GetSizeBytes(); b.GetByteOffset() < previous || b.GetSizeBytes() <= 0 || end <= l.start || end > capacity {
				r.t.Fatalf("%+v: the range %v follows one that ends at %d", l, b, previous)
			}
			for offset := b.GetByteOffset(); offset < end; offset += 4 * kib {
				offsets = append(offsets, offset)
			}
		}
	}
}

// change applies random writes, zeroes and discards to a volume and to its model, which begins
// after the header. It also writes to the header, as a change of passphrase does.
func (r *fixture) change(id string, header int64, model []byte, random *rand.Rand) {
	r.t.Helper()
	c := r.connect(r.target(id, "n1"))
	if header > 0 {
		testkit.Must(c.WriteAt(page(1), header-4*kib))
	}
	for range random.IntN(12) {
		offset := random.Int64N(int64(len(model))/512) * 512
		data := model[offset:min(offset+512<<random.IntN(12), int64(len(model)))]
		switch clear(data); random.IntN(4) {
		case 0:
			testkit.Check(r.t, c.Zero(header+offset, int64(len(data)), random.IntN(2) == 0))
		case 1: // a discard leaves the content undefined
			testkit.Check(r.t, c.Trim(header+offset, int64(len(data))))
			testkit.Must(c.ReadAt(data, header+offset))
		default:
			copy(data, bytes.Repeat([]byte{byte(1 + random.IntN(255))}, len(data)))
			testkit.Must(c.WriteAt(data, header+offset))
		}
	}
	testkit.Check(r.t, c.Close())
}

// A backup program copies the listed blocks of the target onto the base, or onto zeros.
func TestBasePlusDeltaIsTheTarget(t *testing.T) {
	t.Parallel()
	seed, err := strconv.ParseUint(os.Getenv("RAPID_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	for encryption, header := range map[string]int64{"false": 0, "true": metapb.EncryptionHeaderSize} {
		t.Run("encrypted="+encryption, func(t *testing.T) {
			t.Logf("RAPID_SEED=%d", seed)
			r, random, model := newSnapshotFixture(t), rand.New(rand.NewPCG(seed, uint64(header))), make([]byte, 6*mib)
			id := r.create(wish("v", int64(len(model)), with("encrypted", encryption), with("blockSize", "512"))).GetVolumeId()
			r.mustPublish(id, "n1")
			bases := []string{""}
			content := map[string][]byte{}
			for round := range 8 {
				if random.IntN(3) == 0 {
					model = append(model, make([]byte, (1+random.Int64N(256))*4*kib)...)
					testkit.Must(r.controller.ControllerExpandVolume(t.Context(), &csispec.ControllerExpandVolumeRequest{
						VolumeId: id, CapacityRange: &csispec.CapacityRange{RequiredBytes: int64(len(model))},
					}))
				}
				r.change(id, header, model, random)
				target, size := r.snapshot(name("s%d", round), id).GetSnapshotId(), int64(len(model))
				for _, base := range bases {
					l := listing{base: base, target: target, limit: random.Int32N(4)}
					all, restored := r.blocks(l, size), make([]byte, size)
					copy(restored, content[base])
					for _, offset := range all {
						copy(restored[offset:offset+4*kib], model[offset:])
					}
					if !bytes.Equal(restored, model) {
						t.Fatalf("round %d: %+v lacks a changed block", round, l)
					}
					l.start = random.Int64N(size + 1)
					rest := slices.DeleteFunc(all, func(offset int64) bool { return offset+4*kib <= l.start })
					if got := r.blocks(l, size); !slices.Equal(got, rest) {
						t.Fatalf("round %d: %+v continues with %d blocks, want %d", round, l, len(got), len(rest))
					}
				}
				bases, content[target] = append(bases, target), slices.Clone(model)
			}
		})
	}
}

func TestOnlyWrittenBlocksAreListed(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	id := r.create(wish("v", gib, encrypted)).GetVolumeId()
	r.mustPublish(id, "n1")
	c := r.connect(r.target(id, "n1"))
	snapshotAfter := func(offset int64) string {
		testkit.Must(c.WriteAt(page(1), metapb.EncryptionHeaderSize+offset))
		return r.snapshot(name("s%d", offset), id).GetSnapshotId()
	}
	header, first, last := snapshotAfter(-4*kib), snapshotAfter(0), snapshotAfter(gib-4*kib)
	for l, want := range map[listing][]int64{
		{target: header}:                 nil,
		{target: last}:                   {0, gib - 4*kib},
		{target: last, start: 4*kib - 1}: {0, gib - 4*kib},
		{target: last, start: 4 * kib}:   {gib - 4*kib},
		{target: last, start: gib}:       nil,
		{base: first, target: last}:      {gib - 4*kib},
		{base: last, target: last}:       nil,
	} {
		if got := r.blocks(l, gib); !slices.Equal(got, want) {
			t.Errorf("%+v has the blocks %v, want %v", l, got, want)
		}
	}
}

func TestListingRefusals(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	v := r.create(wish("v", gib, encrypted)).GetVolumeId()
	s, other := r.snapshot("s", v).GetSnapshotId(), r.snapshot("other", r.create(wish("w", gib)).GetVolumeId()).GetSnapshotId()
	backup := "backup:offsite:" + v + ":" + s
	for _, c := range []struct {
		listing
		code codes.Code
		text string
	}{
		{listing{}, codes.InvalidArgument, "snapshot_id"},
		{listing{base: s}, codes.InvalidArgument, "target_snapshot_id"},
		{listing{target: "s"}, codes.NotFound, "must be an id"},
		{listing{target: v}, codes.NotFound, "id of a volume"},
		{listing{base: block.NewUUID().String(), target: s}, codes.NotFound, "base_snapshot_id"},
		{listing{base: other, target: s}, codes.InvalidArgument, "different volumes"},
		{listing{base: backup, target: s}, codes.FailedPrecondition, "backupTarget"},
		{listing{target: s, start: -1}, codes.OutOfRange, "starting_offset"},
		{listing{target: s, start: gib + 1}, codes.OutOfRange, "starting_offset"},
		{listing{target: s, limit: -1}, codes.InvalidArgument, "max_results"},
	} {
		_, err := r.open(c.listing)()
		want(t, name("%+v", c.listing), err, c.code, c.text)
	}
}
