package main

import (
	"context"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit/release"
)

// released is the latest release of Gabion. Unless it is given a binary, it builds one.
type released struct{ *peer.Gabion }

func (r released) Start(ctx context.Context, s peer.Setup) (peer.Info, error) {
	if r.Binary == "" {
		binary, err := releasedBinary(".", release.Newest)
		if err != nil {
			return peer.Info{}, peer.Unsupported(err.Error())
		}
		r.Binary = binary
	}
	return r.Gabion.Start(ctx, s)
}

// reflinkRelease returns the commit of the last release whose snapshots are reflinks.
func reflinkRelease(repository release.Tree) (string, error) {
	return release.Before(repository, "server/image/internal/chain")
}

// releasedBinary builds the chosen release from a repository's history, and keeps it in bin.
func releasedBinary(repository string, choose func(release.Tree) (string, error)) (string, error) {
	root, err := filepath.Abs(repository)
	if err != nil {
		return "", err
	}
	current := release.Tree(root)
	commit, err := choose(current)
	if err != nil {
		return "", err
	}
	binary := current.Path("bin/gabion-" + commit)
	if _, err := os.Stat(binary); err == nil {
		return binary, nil
	}
	dir, err := os.MkdirTemp("", "gabion-release-")
	if err != nil {
		return "", err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	tree, err := release.Extract(current, commit, dir)
	if err != nil {
		return "", err
	}
	// An interrupted build must not look like a cached one.
	if err := tree.Build(binary+".new", commit[:7]); err != nil {
		return "", err
	}
	return binary, os.Rename(binary+".new", binary)
}
