// Command render prints the manifests of the Helm chart, for those who have no Helm.
//
//	go run ./render [VALUES.yaml]
//	go run ./render -kustomize DIR
//
// The second form writes the manifests of the default values where kustomize takes them from.
package main

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/deploy"
)

func main() {
	dir := flag.String("kustomize", "", "write gabion.yaml into `DIR`")
	flag.Parse()
	if err := run(*dir, flag.Args()); err != nil {
		fmt.Fprintln(os.Stderr, "render:", err)
		os.Exit(1)
	}
}

func run(dir string, args []string) error {
	var values []byte
	switch {
	case len(args) > 1, len(args) == 1 && dir != "":
		return fmt.Errorf("unexpected arguments %q: pass one values file, or -kustomize DIR", args[len(args)-1])
	case len(args) == 1:
		var err error
		if values, err = os.ReadFile(args[0]); err != nil {
			return err
		}
	}
	manifests, _, err := deploy.Render(string(values))
	if err != nil {
		return err
	}
	if dir == "" {
		_, err = os.Stdout.WriteString(manifests)
		return err
	}
	return os.WriteFile(filepath.Join(dir, "gabion.yaml"), []byte(plain(manifests)), 0o644)
}

// plain is manifests that Helm has nothing to do with.
func plain(manifests string) string {
	var out strings.Builder
	out.WriteString("# Written by `make generate` from the Helm chart with its default values.\n")
	for line := range strings.Lines(manifests) {
		if !strings.Contains(line, "app.kubernetes.io/managed-by:") && !strings.Contains(line, "helm.sh/chart:") {
			out.WriteString(strings.TrimRight(line, " \n") + "\n")
		}
	}
	return out.String()
}
