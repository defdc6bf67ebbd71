package mount

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
)

func init() {
	usageCall().Register()
	removeCall().Register()
	errorCountCall().Register()
}

// usageCall can block, because statfs may read quotas or wait for the file system's background work.
func usageCall() child.Call[string, Usage] {
	return child.Call[string, Usage]{
		Name: "usage", Sentinels: []error{block.ErrUnavailable, block.ErrIO, ErrShutDown},
		Func: func(_ context.Context, point string) (Usage, error) { return usageAt(point) },
	}
}

// removeCall can block, because removing a path unmounts what other mount namespaces have there.
func removeCall() child.Call[string, struct{}] {
	return child.Call[string, struct{}]{
		Name: "remove", Sentinels: []error{block.ErrUnavailable, block.ErrIO, block.ErrPrecondition, block.ErrInUse},
		Func: func(_ context.Context, path string) (struct{}, error) { return struct{}{}, removePath(path) },
	}
}

// errorCountCall can block, because it reads the device of an unmounted ext4.
func errorCountCall() child.Call[string, uint32] {
	return child.Call[string, uint32]{
		Name: "error count", Sentinels: []error{block.ErrUnavailable, block.ErrIO},
		Func: func(_ context.Context, device string) (uint32, error) { return errorCount.read(device) },
	}
}
