// Package release extracts released commits from git history, and builds source trees.
package release

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// Entries returns the lines of a list file, without blank lines and comments.
func Entries(text string) (entries []string) {
	for line := range strings.Lines(text) {
		if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "#") {
			entries = append(entries, line)
		}
	}
	return entries
}

var fullHash = regexp.MustCompile(`^[0-9a-f]{40}$`)

// ParseCommits parses the list of releases. It refuses tags, which can move, and abbreviated
// hashes, which can become ambiguous.
func ParseCommits(text string) ([]string, error) {
	commits := Entries(text)
	if len(commits) == 0 {
		return nil, errors.New("no release is listed")
	}
	for _, commit := range commits {
		if !fullHash.MatchString(commit) {
			return nil, fmt.Errorf("%q is not a full commit hash: use the output of `git rev-parse`", commit)
		}
	}
	return commits, nil
}

// Tree is the absolute path of a Gabion source tree.
type Tree string

// listed returns the commits of the releases that a repository lists, oldest first.
func listed(repository Tree) ([]string, error) {
	const listFile = "test/compat/releases.txt"
	list, err := os.ReadFile(repository.Path(listFile))
	if err != nil {
		return nil, err
	}
	commits, err := ParseCommits(string(list))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", listFile, err)
	}
	return commits, nil
}

// Newest returns the commit of the newest release that a repository lists.
func Newest(repository Tree) (string, error) {
	commits, err := listed(repository)
	if err != nil {
		return "", err
	}
	return commits[len(commits)-1], nil
}

// Before returns the commit of the last release before the first one that has a file or directory.
func Before(repository Tree, path string) (string, error) {
	commits, err := listed(repository)
	if err != nil {
		return "", err
	}
	for i, commit := range commits {
		switch found, err := repository.run("git", "ls-tree", commit, "--", path); {
		case err != nil:
			return "", fmt.Errorf("release %.7s must be in the git history: %w", commit, err)
		case found != "" && i == 0:
			return "", fmt.Errorf("the first release already has %s", path)
		case found != "":
			return commits[i-1], nil
		}
	}
	return "", fmt.Errorf("no release has %s", path)
}

// Extract writes the files of a commit into dir. It does not change the repository.
func Extract(repository Tree, commit, dir string) (Tree, error) {
	shallow, err := repository.run("git", "rev-parse", "--is-shallow-repository")
	if err != nil {
		return "", fmt.Errorf("release %.7s is built from git history, so this must be a git clone: %w", commit, err)
	}
	if _, err := repository.run("git", "cat-file", "-e", commit+"^{commit}"); err != nil {
		if strings.TrimSpace(shallow) == "true" {
			return "", fmt.Errorf("release %.7s is missing from this shallow clone: run `git fetch --unshallow`", commit)
		}
		return "", fmt.Errorf("release %.7s is not in this repository: fetch it, or correct the list of releases", commit)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	archive := filepath.Join(dir, commit+".tar")
	if _, err := repository.run("git", "archive", "--output", archive, commit); err != nil {
		return "", err
	}
	_, err = Tree(dir).run("tar", "-xf", archive)
	return Tree(dir), errors.Join(err, os.Remove(archive))
}

// Path is the absolute path of a file of the tree.
func (t Tree) Path(name string) string { return filepath.Join(string(t), name) }

// Build builds the gabion binary. With -trimpath the build cache does not depend on the directory
// of the tree, so packages that two trees have in common are compiled once.
func (t Tree) Build(binary, version string, flags ...string) error {
	args := append([]string{"build", "-trimpath", "-buildvcs=false", "-ldflags=-s -w -X main.version=" + version, "-o", binary}, flags...)
	_, err := t.run("go", append(args, "./cmd/gabion")...)
	return err
}

// BuildWith builds the gabion binary with one more file in its main package. It does not change
// the tree.
func (t Tree) BuildWith(binary, version, file string) error {
	overlay, err := json.Marshal(map[string]map[string]string{"Replace": {t.Path("cmd/gabion/compat_overlay.go"): file}})
	if err != nil {
		return err
	}
	if err := os.WriteFile(binary+".json", overlay, 0o600); err != nil {
		return err
	}
	return t.Build(binary, version, "-overlay", binary+".json")
}

// Environment is the environment of the Go tools that build or load a tree.
func Environment() []string { return append(os.Environ(), "CGO_ENABLED=0", "GOWORK=off") }

func (t Tree) run(program string, args ...string) (string, error) {
	var diagnostics bytes.Buffer
	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Env, cmd.Stderr = string(t), Environment(), &diagnostics
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), err, &diagnostics)
	}
	return string(out), nil
}
