// Package stops_test drains, upgrades and rolls back the chart with the real helm and kubectl, and
// watches that no two servers stop together. ../README.md describes the environment.
package stops_test

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit/release"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

const builtVariable = "GABION_STOPS_BUILT" // built as JSON, once the test is in its own namespaces

// built has what may need the network.
var built struct {
	Dir           string                  // has a directory with a binary for each image tag
	Sources       map[string]release.Tree // by image tag
	Helm, Kubectl lab.Tool
}

func TestMain(m *testing.M) {
	flag.Parse()
	description, inside := os.LookupEnv(builtVariable)
	var err error
	if !inside {
		err = enter()
	} else if err = errors.Join(json.Unmarshal([]byte(description), &built), flag.Set("test.parallel", "4")); err == nil { // what two CPUs can carry
		mounttest.MainOnXFS(m.Run)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// enter reruns the test in new network and PID namespaces, because the chart's ports are fixed.
func enter() (err error) {
	if built.Dir, err = os.MkdirTemp("", "gabion-stops-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(built.Dir)) }()
	if err := build(); err != nil {
		return err
	}
	description, err := json.Marshal(built)
	if err != nil {
		return err
	}
	line := []string{"--net", "--pid", "--mount-proc", "--kill-child", "sh", "-c", `ip link set lo up && "$@"`, "sh"}
	again := exec.Command("unshare", append(line, os.Args...)...)
	again.Stdout, again.Stderr = os.Stdout, os.Stderr
	again.Env = append(os.Environ(), builtVariable+"="+string(description))
	again.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return again.Run()
}

func build() (err error) {
	if built.Helm, err = lab.Helm(); err != nil {
		return err
	}
	if built.Kubectl, err = lab.Kubectl(); err != nil {
		return err
	}
	if _, err = lab.Programs(); err != nil {
		return err
	}
	checkout := release.Tree(lab.Repository())
	newest, err := release.Newest(checkout)
	if err != nil {
		return err
	}
	unguarded, err := release.Before(checkout, "cmd/internal/eviction/rollout.go")
	if err != nil {
		return err
	}
	built.Sources = map[string]release.Tree{current: checkout}
	for tag, commit := range map[string]string{released: newest, outdated: unguarded} {
		if built.Sources[tag], err = release.Extract(checkout, commit, filepath.Join(built.Dir, "source", tag)); err != nil {
			return err
		}
	}
	for tag, tree := range built.Sources {
		err = errors.Join(err, tree.Build(filepath.Join(built.Dir, tag, "gabion"), tag))
	}
	return err
}
