// Command prebuild builds Kubernetes and the container runtime into the cache, so that `make kube`
// starts at once.
package main

import (
	"fmt"
	"os"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

func main() {
	for _, build := range []func() (string, error){lab.Programs, lab.Runtime} {
		if _, err := build(); err != nil {
			fmt.Fprintln(os.Stderr, "prebuild:", err)
			os.Exit(1)
		}
	}
}
