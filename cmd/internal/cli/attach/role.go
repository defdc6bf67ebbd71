package attach

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// caller returns the identity of this command's credentials, or nil if it has none. The error of
// unusable credentials is left to the next call.
func caller(a *app.App) *metapb.Identity {
	if own, _ := a.Identity.Current(); own != nil {
		return own.Identity
	}
	return nil
}

func hasRole(a *app.App, role metapb.Identity_Role) bool { return caller(a).GetRole() == role }

// consumerName returns the name that was typed, otherwise the one recorded in state, otherwise the
// one in node credentials, otherwise the host name.
func consumerName(a *app.App, state, typed string) (string, error) {
	if recorded, _ := plugin.RecordedNode(state); cmp.Or(typed, recorded) == "" && hasRole(a, metapb.Identity_NODE) {
		return caller(a).GetName(), nil
	}
	return plugin.ConsumerName(state, typed)
}

// checkOwnConsumer refuses to detach another machine with node credentials. They cannot do it, and a
// script that fences that machine must not continue.
func checkOwnConsumer(a *app.App, d *plugin.Devices) error {
	own := caller(a).GetName()
	if recorded, _ := plugin.RecordedNode(d.State); !hasRole(a, metapb.Identity_NODE) || d.Node == own || d.Node == recorded {
		return nil
	}
	return fmt.Errorf("%w: the credentials of node %q may not act for node %q: detach it with admin credentials", block.ErrPermission, own, d.Node)
}

// obtainAttachment attaches a volume. Node credentials may not do that, so with them it looks up
// the attachment that an administrator made for this consumer.
func obtainAttachment(ctx context.Context, a *app.App, c metapb.MetadataClient, v *metapb.Volume, in *metapb.AttachRequest) (*metapb.AttachResponse, error) {
	if !hasRole(a, metapb.Identity_NODE) {
		return c.Attach(ctx, in)
	}
	r, err := c.GetAttachment(ctx, &metapb.GetAttachmentRequest{Volume: in.GetVolume(), Node: in.GetNode(), KnowsEncryption: true})
	if errors.Is(err, block.ErrNotFound) {
		flags := app.Choose(in.GetReadOnly(), " --read-only", "") + app.Choose(in.GetShared(), " --shared", "") +
			app.Choose(v.GetPolicy().GetEncrypted(), " --ciphertext", "")
		return nil, fmt.Errorf("%w, and node credentials cannot attach it: first run `gabion attach %s --nbd-credentials none --node %s%s` with admin credentials",
			err, app.Argument(v), text.ShellWord(in.GetNode()), flags)
	}
	if err != nil {
		return nil, err
	}
	has := r.GetAttachment()
	return r, cmp.Or(sameFlag("--read-only", has.GetReadOnly(), in.GetReadOnly()), sameFlag("--shared", has.GetShared(), in.GetShared()))
}

// sameFlag refuses a flag that differs from the existing attachment, which a node cannot change.
func sameFlag(flag string, attached, typed bool) error {
	switch {
	case attached && !typed:
		return process.Usagef("the volume was attached with %s, and node credentials cannot change that: add the flag", flag)
	case typed && !attached:
		return process.Usagef("the volume was attached without %s, and node credentials cannot change that: omit the flag", flag)
	}
	return nil
}
