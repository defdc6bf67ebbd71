package podnet_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// makeCgroups creates a child of this process's cgroup in each v1 hierarchy, so that the limits of
// this process also bind the nodes. It returns those that it created, also after an error.
func makeCgroups(name string) (made []string, err error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(own)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // ID:CONTROLLERS:PATH
		if fields[1] == "" {
			continue
		}
		dir := filepath.Join("/sys/fs/cgroup", strings.TrimPrefix(fields[1], "name="), fields[2], name)
		if err := os.Mkdir(dir, 0o755); err != nil {
			return made, err
		}
		made = append(made, dir)
	}
	if len(made) == 0 {
		return nil, errors.New("the storage nodes need cgroup v1, and this host has only cgroup v2")
	}
	return made, nil
}

// removeCgroups removes cgroups with their descendants, as soon as their processes have exited.
func removeCgroups(dirs []string) error {
	return lab.Until(context.Background(), lab.Timeout, func(context.Context) (err error) {
		for _, dir := range dirs {
			err = errors.Join(err, removeCgroup(dir))
		}
		return err
	})
}

func removeCgroup(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		if e.IsDir() {
			err = errors.Join(err, removeCgroup(filepath.Join(dir, e.Name())))
		}
	}
	return errors.Join(err, os.Remove(dir))
}
