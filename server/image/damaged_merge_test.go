package image

import (
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// Both copies of the deleted snapshot's index stay unreadable.
func TestRepairOfTheHeirFreesALayerWithAnUnreadableIndex(t *testing.T) {
	w := newWreck(t)
	w.restart()
	var heirs []string // the files that the heir reads for a block in its own log
	w.fails = func(op vfstest.Op) bool {
		heirs = append(heirs, strings.Split(op.Name, ".")[0])
		return false
	}
	hasBlocks(t, openVerifying(t, w.disk, volB), "a")
	unreadable := slices.DeleteFunc(w.files(w.chain, ""), func(name string) bool {
		return slices.Contains(heirs, strings.Split(name, ".")[0])
	})
	w.fails = func(op vfstest.Op) bool { return op.Kind == "read" && slices.Contains(unreadable, op.Name) }
	w.restart()
	deleteImage(t, w.disk, volC)
	w.tidy(3)
	heir := openVerifying(t, w.disk, volB)
	hasCondition(t, heir, grain, block.Unreadable)

	content := make([]byte, heir.Size())
	copy(content, blocksOf("aaaa"))
	testkit.Check(t, do(heir, put(1, 0, content)))
	w.tidy(3)
	if logs := w.files(w.chain, ".log"); len(logs) != 1 {
		t.Fatalf("the logs %v remain", logs)
	}
	hasBlocks(t, heir, "aaaa")
}
