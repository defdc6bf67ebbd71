package storagenode

import "context"

func (s *Server) runBackups(ctx context.Context) { <-ctx.Done() }
