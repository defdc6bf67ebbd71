package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

// attachWithTLS attaches the volume, and stores the client's credentials below home. fio does not
// let libnbd open files that a URI names, so they go where libnbd looks by default.
func (g *gabion) attachWithTLS(ctx context.Context, home string) (uri string, err error) {
	uris, err := g.servers[0].Attach(ctx, volumeName, "--nbd-credentials", filepath.Join(home, ".pki", "libnbd"))
	if err != nil {
		return "", err
	}
	if !strings.HasPrefix(uris.TCP, "nbds://") {
		return "", fmt.Errorf("%s does not offer NBD over TLS", g.binary)
	}
	uri, _, _ = strings.Cut(uris.TCP, "?")
	return uri, nil
}

// useHome makes a libnbd client look for its credentials below home. libnbd ignores the home of
// root, so root's client gets another id in a user namespace.
func useHome(cmd *exec.Cmd, home string) {
	cmd.Env = append(cmd.Env, "HOME="+home)
	if os.Geteuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER,
			UidMappings: []syscall.SysProcIDMap{{ContainerID: 1, HostID: 0, Size: 1}},
		}
	}
}
