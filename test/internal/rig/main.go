package rig

import (
	"fmt"
	"os"

	"github.com/gabion-storage/gabion/test/cluster"
)

// Main builds gabion unless GABION_BINARY is set, sets that variable, and returns the exit code of
// run. Without Main, every server builds its own binary.
func Main(run func() int) int {
	dir, err := os.MkdirTemp("", "gabion-binary-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer func() { _ = os.RemoveAll(dir) }()
	binary, err := cluster.Binary(dir)
	if err == nil {
		err = os.Setenv("GABION_BINARY", binary)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return run()
}
