package cluster

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
)

// Binary returns the path of the gabion binary under test: GABION_BINARY if it
// is set, else one built into dir from this source tree.
func Binary(dir string) (string, error) {
	if path := os.Getenv("GABION_BINARY"); path != "" {
		if _, err := os.Stat(path); err != nil {
			return "", fmt.Errorf("GABION_BINARY: %w", err)
		}
		return path, nil
	}
	path := filepath.Join(dir, "gabion")
	build := exec.Command("go", "build", "-trimpath", "-o", path, "./cmd/gabion")
	build.Dir = Root()
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building gabion: %w\n%s", err, out)
	}
	return path, nil
}

// Root is the directory of the source tree.
func Root() string {
	_, file, _, _ := runtime.Caller(0)
	root := filepath.Join(filepath.Dir(file), "..", "..")
	if filepath.IsAbs(root) {
		return root
	}
	// With -trimpath, file starts with the module's path, and in a dependency with its version.
	module, _, _ := strings.Cut(root, "@")
	dir, _ := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", module).Output()
	return cmp.Or(strings.TrimSpace(string(dir)), root)
}
