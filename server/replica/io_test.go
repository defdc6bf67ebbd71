package replica

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestWriteRefusesARead(t *testing.T) {
	read := &block.IO{Op: block.OpRead, Length: 512, Data: make([]byte, 512)}
	if err := new(Replica).Write(read); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}
