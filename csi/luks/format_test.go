package luks

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
)

// TestFormatGuard has these cases with real headers.
func TestNeedsFormat(t *testing.T) {
	imported := node.Volume{Allocated: true}
	started, done := node.Volume{Allocated: true, Format: node.FormatStarted}, node.Volume{Format: node.FormatDone}
	whole, noToken := header{slots: 1}, header{slots: 1, unfinished: true}
	for name, c := range map[string]struct {
		volume            node.Volume
		signature         string
		header            header
		readOnly, formats bool
		err               error
	}{
		"blank":                   {formats: true},
		"blank, read-only":        {readOnly: true, err: block.ErrPrecondition},
		"blank, with a signature": {signature: luksSignature, err: block.ErrCorrupt},
		"blank, with a key slot":  {header: whole, err: block.ErrCorrupt},
		"interrupted, no slot":    {volume: started, signature: luksSignature, formats: true},
		"interrupted, no token":   {volume: started, signature: luksSignature, header: noToken, formats: true},
		"interrupted, complete":   {volume: started, signature: luksSignature, header: whole},
		"interrupted, plaintext":  {volume: started, signature: "xfs", err: block.ErrPrecondition},
		"used, lost its token":    {volume: done, signature: luksSignature, header: noToken},
		"used, lost its header":   {volume: done, err: block.ErrCorrupt},
		"imported, unknown data":  {volume: imported, err: block.ErrCorrupt},
	} {
		if got, err := needsFormat(c.volume, c.signature, c.header, c.readOnly); got != c.formats || !errors.Is(err, c.err) {
			t.Errorf("%s: got %t, %v", name, got, err)
		}
	}
}

func TestFailedCallPermitsNoFormat(t *testing.T) {
	for call, fail := range map[string]func(*rig){
		"none":     func(*rig) {},
		"a write":  func(r *rig) { r.device.ReadOnly = true },
		"blkid":    func(r *rig) { r.device.Path += ".missing" },
		"luksDump": func(r *rig) { r.container.path += ".missing" },
		"Describe": func(r *rig) { r.volumes.Away(block.ErrUnavailable) },
	} {
		r := newRig(t)
		fail(r)
		if may, err := r.mayFormat(t.Context(), r.device, r.container); may != (call == "none") || may != (err == nil) {
			t.Errorf("if %s fails: got %t, %v", call, may, err)
		}
	}
}
