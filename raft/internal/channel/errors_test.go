package channel

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRefusalCarriesDetailsButIsNoAnswer(t *testing.T) {
	err := metapb.FromStatus(metapb.ToStatus(Refusal(metapb.WithDetail(block.ErrNotFound, "key", "value"))))
	e, ok := errors.AsType[*metapb.Error](err)
	if !ok || !IsRefusal(err) || !errors.Is(err, block.ErrPermission) || e.Answered() || e.Detail("key") != "value" {
		t.Errorf("got %#v", err)
	}
}
