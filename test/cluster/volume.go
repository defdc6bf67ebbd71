package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

// CLI runs `gabion args…` on this server's host and returns what it printed. A
// non-zero exit is an error that carries standard error; see ExitCode.
func (s *Server) CLI(ctx context.Context, args ...string) (string, error) {
	line := s.command(args)
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.WaitDelay = time.Second
	cmd.Env = append(os.Environ(), "GABION_SERVER="+s.MetadataAddress(), "XDG_CONFIG_HOME="+filepath.Join(s.Dir, "config"))
	var out, diagnostics bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &diagnostics
	if err := cmd.Run(); err != nil {
		return out.String(), fmt.Errorf("gabion %s: %w: %s", strings.Join(args, " "), err, diagnostics.String())
	}
	return out.String(), nil
}

// ExitCode is the exit code behind an error of CLI: 0 for nil, -1 if it never ran or was killed.
func ExitCode(err error) int {
	var exit *exec.ExitError
	switch {
	case err == nil:
		return 0
	case errors.As(err, &exit):
		return exit.ExitCode()
	default:
		return -1
	}
}

// MetadataAddress is where the CLI connects.
func (s *Server) MetadataAddress() string { return fmt.Sprintf("%s:%d", s.Host(), s.Ports.Metadata) }

// URIs are the two addresses of one attachment's export.
type URIs struct {
	TCP    string // nbd://HOST:PORT/<id>/<token>; with TLS, nbds://…?tls-certificates=DIR
	Socket string // nbd+unix:///<id>/<token>?socket=PATH; empty if another host serves the volume
}

// Export is the export's name, which carries the token.
func (u URIs) Export() string {
	_, address, _ := strings.Cut(u.TCP, "://")
	_, path, _ := strings.Cut(address, "/")
	export, _, _ := strings.Cut(path, "?")
	return export
}

// VolumeID is the volume's id.
func (u URIs) VolumeID() string {
	id, _, _ := strings.Cut(u.Export(), "/")
	return id
}

var (
	tcpURI    = regexp.MustCompile(`nbds?://\S+`)
	socketURI = regexp.MustCompile(`nbd\+unix://\S+`)
)

// CreateVolume makes a volume of one replica; flags are added to the command.
func (s *Server) CreateVolume(ctx context.Context, name, size string, flags ...string) error {
	_, err := s.CLI(ctx, append([]string{"volume", "create", name, "--size", size, "--replicas", "1"}, flags...)...)
	return err
}

// Attach attaches a volume to this host and returns its URIs.
func (s *Server) Attach(ctx context.Context, name string, flags ...string) (URIs, error) {
	out, err := s.CLI(ctx, append([]string{"attach", name}, flags...)...)
	if err != nil {
		return URIs{}, err
	}
	u := URIs{TCP: tcpURI.FindString(out), Socket: socketURI.FindString(out)}
	if u.TCP == "" {
		return URIs{}, errors.New("gabion attach printed no URI")
	}
	return u, nil
}

// Volume creates a volume and attaches it.
func (s *Server) Volume(ctx context.Context, name, size string, flags ...string) (URIs, error) {
	if err := s.CreateVolume(ctx, name, size, flags...); err != nil {
		return URIs{}, err
	}
	return s.Attach(ctx, name)
}
