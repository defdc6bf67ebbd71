// Command prebuild builds the Kubernetes programs into the cache, so that `make kube` starts at once.
package main

import (
	"fmt"
	"os"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

func main() {
	if _, err := lab.Programs(); err != nil {
		fmt.Fprintln(os.Stderr, "prebuild:", err)
		os.Exit(1)
	}
}
