package transfer

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// unfinishedImport is a metadata service with one volume. It records the fencing of the loader, and
// ends the import there.
type unfinishedImport struct {
	metapb.MetadataClient
	state  *metapb.GetVolumeResponse
	fenced bool
}

func (u *unfinishedImport) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return u.state, nil
}

func (u *unfinishedImport) UpdateLoad(context.Context, *metapb.UpdateLoadRequest, ...grpc.CallOption) (*metapb.Volume, error) {
	u.fenced = true
	return nil, block.ErrUnavailable
}

func TestRunningImportOfAPipeIsLeftAlone(t *testing.T) {
	const size = 8192
	for name, c := range map[string]struct {
		attachments []*metapb.Attachment
		offset      int64
		running     bool
	}{
		"attached": {[]*metapb.Attachment{{Node: "loader"}}, 0, true}, "finishing": {nil, size, true}, "interrupted": {nil, 4096, false},
	} {
		load := &metapb.Load{Origin: standardInput + " (0123456789ab)", Loader: "loader", Offset: c.offset}
		api := &unfinishedImport{state: &metapb.GetVolumeResponse{Volume: &metapb.Volume{Name: "db", Size: size, Load: load}, Attachments: c.attachments}}
		in, err := piped(t, make([]byte, size), false)
		testkit.Check(t, err)
		_, err = Cluster{API: api}.Import(t.Context(), in, &metapb.CreateVolumeRequest{Name: "db", Size: size}, nil)
		refused := errors.Is(err, block.ErrInUse) && strings.Contains(err.Error(), "gabion volume delete")
		if refused != c.running || api.fenced == c.running {
			t.Errorf("%s: fenced %t: %v", name, api.fenced, err)
		}
	}
}

func TestCompressedFilesAreToldApartByPath(t *testing.T) {
	origin := func(path string) string {
		in, err := OpenInput(t.Context(), path, false)
		testkit.Check(t, err)
		defer in.Close()
		return in.origin
	}
	p := gzipped(make([]byte, 4096))
	a, b := file(t, p), file(t, p)
	if first := origin(a); origin(a) != first || strings.HasPrefix(first, origin(b)) {
		t.Errorf("the origins are %s and %s", origin(a), origin(b))
	}
}

func TestShortStreamIsReported(t *testing.T) {
	const size = 8192
	for _, c := range []struct {
		input  []byte
		length int
	}{{make([]byte, size), size}, {make([]byte, size-1), size - 1}, {gzipped(make([]byte, 512)), 512}} {
		in, err := OpenInput(t.Context(), file(t, c.input), false)
		if c.length > 512 { // only a file may lack whole blocks
			in, err = piped(t, c.input, false)
		}
		testkit.Check(t, err)
		var notices string
		write := Cluster{Notice: func(text string) { notices += text }}.contentOfStream(in, &metapb.Volume{Size: size})
		testkit.Check(t, write(t.Context(), make(memoryVolume, size), 0, func(backup.Progress) error { return nil }))
		if strings.Contains(notices, fmt.Sprintf("has %d bytes and the volume has %d", c.length, size)) != (c.length < size) {
			t.Errorf("%d bytes: %q", c.length, notices)
		}
	}
}
