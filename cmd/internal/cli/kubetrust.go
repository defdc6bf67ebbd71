package cli

import (
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/security/kubetrust"
)

// addEnrollmentFlags adds the flags with which a pod gets its identity.
func addEnrollmentFlags(f *pflag.FlagSet, o *kubetrust.Options, effect string) {
	f.Var(&o.Release, "kube-trust", "`NAMESPACE/NAME` of the chart's installation: "+effect)
	f.StringVar(&o.TokenFile, "kube-token-file", "/var/run/secrets/gabion/token", "with --kube-trust: `FILE` with this pod's ServiceAccount token for the audience\ncsi.gabion.dev")
}
