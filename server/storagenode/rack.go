package storagenode

import (
	"cmp"
	"context"
	"path/filepath"

	"github.com/gabion-storage/gabion/csi/kube/racklabel"
)

// rackChangeAdvice is the advice logged when the rack of a server has changed.
const rackChangeAdvice = "its replicas now belong to the new rack; check their placement with `gabion status`"

func (s *Server) rackFinder() *racklabel.Finder {
	return &racklabel.Finder{
		Options: s.Kube, Node: s.KubeNode, CacheFile: filepath.Join(s.Data, "rack"), ChangeAdvice: rackChangeAdvice, WaitFor: s.WaitFor, Log: s.log,
	}
}

// findRack reads the label of the Node object that names this server's rack. If an optional label
// is missing, --rack applies.
func (s *Server) findRack(ctx context.Context) error {
	if s.Kube.RackLabel == "" {
		return nil
	}
	rack, err := s.rackFinder().Find(ctx)
	s.Rack, s.unlabelled = cmp.Or(rack, s.Rack), rack == ""
	return err
}

// awaitRack moves a server that started without a rack label to its rack, without a restart.
func (s *Server) awaitRack(ctx context.Context) {
	if !s.unlabelled {
		return
	}
	rack := s.rackFinder().Await(ctx)
	if rack == "" {
		return
	}
	s.registrar.rack.Store(&rack)
	if err := s.registrar.register(ctx); err != nil && ctx.Err() == nil {
		s.log.Error("cannot register the new rack; it applies at the next start", "node", s.Node, "err", err)
	}
}
