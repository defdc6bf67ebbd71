package storagenode

import (
	"cmp"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// The values of --tls.
const (
	TLSAuto   = "auto"
	TLSOn     = "on"
	TLSStored = "stored"
)

// JoinTokenVariable is the environment variable that may hold a join token.
const JoinTokenVariable = "GABION_JOIN_TOKEN"

func (c *Config) tokenAdvice() string {
	return "joining needs a token: run `gabion token create` on a server (`gabion node readmit " + text.ShellWord(c.Node) + "` if this node was reinstalled), " +
		"and pass it with --join-token-file or " + JoinTokenVariable
}

// TLSConfig holds a server's TLS options. The mode of an existing cluster is stored, not
// configured.
type TLSConfig struct {
	Use           string // TLSAuto, TLSOn or TLSStored
	Dir           string // with a certificate of an external CA
	JoinTokenFile string

	// The settings of a new cluster.
	PlainNBD            bool
	CertificateLifetime time.Duration
}

func (c *Config) completeTLS() error {
	if c.TLS.Use == TLSOn && c.Insecure {
		return process.Usagef("--tls on and --insecure contradict each other: use only one of them")
	}
	c.TLS.CertificateLifetime = cmp.Or(c.TLS.CertificateLifetime, metapb.DefaultCertificateLifetime)
	if err := metapb.ValidateCertificateLifetime(c.TLS.CertificateLifetime); err != nil {
		return process.Usagef("--certificate-lifetime: %w", err)
	}
	return nil
}

// expectsTLS reports whether the flags object to an existing cluster whose TLS is off. A loopback
// address does not, because releases up to 0.5.0 created such clusters without --insecure.
func (c *Config) expectsTLS() bool {
	return !c.Insecure && (c.TLS.Use == TLSOn || c.TLS.Use == TLSStored || c.TLS.Dir != "" || !daemon.IsLoopback(c.Listen))
}

func (c *Config) hasJoinToken() bool {
	return c.TLS.JoinTokenFile != "" || os.Getenv(JoinTokenVariable) != ""
}

// canEnroll reports whether this server has a way to prove that it may join.
func (c *Config) canEnroll() bool {
	return c.Join != "" && (c.hasJoinToken() || c.KubeTrust.Enabled() || c.TLS.Dir != "")
}

// joinToken reads the join token. Only a server that enrolls calls it, so the file may be deleted
// afterwards.
func (c *Config) joinToken() (token pki.JoinToken, err error) {
	source, text := JoinTokenVariable, []byte(os.Getenv(JoinTokenVariable))
	if c.TLS.JoinTokenFile != "" {
		if _, err := pki.ParseJoinToken(c.TLS.JoinTokenFile); err == nil {
			return token, process.Usagef("--join-token-file takes a path, not the token: other users can see arguments, so run `gabion token revoke`")
		}
		source = "--join-token-file"
		text, err = pki.ReadFile(c.TLS.JoinTokenFile)
	}
	if err == nil {
		token, err = pki.ParseJoinToken(string(text))
	}
	if err != nil {
		return token, fmt.Errorf("%s: %w", source, err)
	}
	return token, nil
}
