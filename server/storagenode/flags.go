package storagenode

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file makes sure that no flag is ignored silently.

func (c *Config) given(flag string) bool { return slices.Contains(c.Given, flag) }

// deleteRetention returns nil without --delete-retention.
func (c *Config) deleteRetention() *time.Duration {
	if !c.given("delete-retention") {
		return nil
	}
	return &c.DeleteRetention
}

// settings returns the flags that the leader compares between servers.
func (c *Config) settings() *metapb.ServerSettings {
	s := &metapb.ServerSettings{
		Overcommit: c.OvercommitLimit, RebuildAfter: int64(c.RebuildAfter), LocalityAfter: int64(c.LocalityAfter),
		ScrubInterval: int64(c.ScrubInterval), CorruptionLimit: c.CorruptionLimit, DeleteRetention: (*int64)(c.deleteRetention()),
	}
	if c.given("default-replicas") {
		s.DefaultReplicas = c.DefaultReplicas
	}
	return s
}

// ineffectiveFlags describes the given flags that depend on an absent one. They are no errors,
// because released versions accept them.
func (c *Config) ineffectiveFlags() (list []string) {
	labelled := c.Kube.RackLabel != ""
	for _, f := range []struct {
		flag      string
		effective bool
		reason    string
	}{
		{"rack", !labelled || c.Kube.RackOptional, "with --rack-label, unless --rack-optional is set"},
		{"kube-node", labelled, "without --rack-label"},
		{"rack-optional", labelled, "without --rack-label"},
		{"kubeconfig", labelled || c.KubeTrust.Enabled(), "without --rack-label or --kube-trust"},
		{"kube-token-file", c.KubeTrust.Enabled(), "without --kube-trust"},
		{"join-token-file", c.Join != "", "without --join"},
		{"backup-rate", c.BackupTargets != "", "without --backup-targets"},
	} {
		if c.given(f.flag) && !f.effective {
			list = append(list, fmt.Sprintf("--%s has no effect %s", f.flag, f.reason))
		}
	}
	return list
}

// compareBootstrapFlags warns of each flag that only a new cluster reads, if this one differs.
func (c *Config) compareBootstrapFlags(geometry block.Geometry, tls *metapb.Security) (list []*metapb.Condition) {
	warn := func(flag, actual, remedy string) {
		list = append(list, c.warning(fmt.Sprintf("Its %s has no effect: %s.", flag, actual), remedy))
	}
	if c.given("extent-size") && c.ExtentSize != geometry.ExtentSize {
		warn("--extent-size "+block.FormatSize(c.ExtentSize), "the cluster's extents have "+block.FormatSize(geometry.ExtentSize),
			"Restart the server without the flag. The extent size of a cluster cannot change.")
	}
	const orRestart = ", or restart the server with the cluster's value."
	// The chart says tls.plainNBD: false by omitting the flag.
	switch plain := tls.GetTrust().GetPlainNbd(); {
	case tls == nil || plain == c.TLS.PlainNBD:
	case !plain:
		warn("--plain-nbd", "the cluster does not allow plain NBD", "Run `gabion tls set --plain-nbd`"+orRestart)
	case c.given("plain-nbd") || c.KubeTrust.Enabled():
		warn("--plain-nbd=false", "the cluster allows plain NBD", "Run `gabion tls set --plain-nbd=false --force`"+orRestart)
	}
	flag := "--certificate-lifetime " + units.FormatDuration(c.TLS.CertificateLifetime)
	switch lifetime := time.Duration(tls.GetCertificateLifetime()); {
	case !c.given("certificate-lifetime") || lifetime == c.TLS.CertificateLifetime:
	case tls == nil:
		warn(flag, "TLS is off", "Run `gabion tls enable`, or restart the server without the flag.")
	default:
		warn(flag, "the cluster's certificates last "+units.FormatDuration(lifetime),
			"Run `gabion tls set --certificate-lifetime "+units.FormatDuration(c.TLS.CertificateLifetime)+"`"+orRestart)
	}
	return list
}
