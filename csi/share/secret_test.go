package share

import (
	"context"
	"log/slog"
	"os"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// locked is a Node service whose volumes open with one passphrase.
type locked struct {
	Block
	passphrase string
}

func (l locked) NodeStageVolume(_ context.Context, in *csispec.NodeStageVolumeRequest) (*csispec.NodeStageVolumeResponse, error) {
	if in.GetSecrets()["passphrase"] != l.passphrase {
		return nil, block.ErrPermission
	}
	return &csispec.NodeStageVolumeResponse{}, nil
}

func TestWrongSecretKeepsTheWorkingOne(t *testing.T) {
	s := &Service{cfg: Config{StateDir: t.TempDir(), Log: slog.New(slog.DiscardHandler)}}
	first := &csispec.NodeStageVolumeRequest{Secrets: map[string]string{"passphrase": "old"}}
	v := &volume{svc: s, rec: newRecord(block.VolumeID{UUID: block.NewUUID()}, "/staging", first)}
	for _, step := range []struct {
		given, needed string
		opens         bool
	}{{"typo", "old", true}, {"", "old", true}, {"new", "new", true}, {"new", "old", false}} {
		testkit.Check(t, v.replaceSecret(map[string]string{"passphrase": step.given}))
		stored, _, err := parseRecord(testkit.Must(os.ReadFile(recordPath(s.cfg.StateDir, v.rec.Volume))))
		testkit.Check(t, err)
		s.cfg.Block = locked{passphrase: step.needed}
		e := &export{cfg: &s.cfg, rec: stored, ctx: t.Context()}
		if err := e.stage(); (err == nil) != step.opens {
			t.Fatalf("%+v: %v", step, err)
		}
		v.confirmSecret(e)
	}
}

func TestOnlyARelatedSecretSupersedes(t *testing.T) {
	type secret = map[string]string
	old := secret{"passphrase": "old"}
	for name, c := range map[string]struct {
		published, staged secret
		want              bool
	}{
		"rotated":                        {secret{"passphrase": "new", "previousPassphrase": "old"}, old, true},
		"missing":                        {nil, old, false},
		"unrelated":                      {secret{"user": "u"}, old, false},
		"staged with the default Secret": {old, nil, false},
	} {
		if got := supersedes(c.published, c.staged); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}
