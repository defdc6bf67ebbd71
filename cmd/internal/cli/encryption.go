package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/security/luks"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// keyFlags says how attach treats an encrypted volume.
type keyFlags struct {
	file       string
	previous   []string
	ciphertext bool
}

func (k *keyFlags) add(f *pflag.FlagSet) {
	f.StringVar(&k.file, "key-file", "", "`FILE` with the passphrase of an encrypted volume; needs --device")
	f.StringArrayVar(&k.previous, "previous-key-file", nil, "`FILE` with a passphrase to replace by that of --key-file; may be repeated")
	f.BoolVar(&k.ciphertext, "ciphertext", false, "attach an encrypted volume without decrypting it, as a LUKS2 container")
}

// secret validates the flags and reads the key files. It returns nil if there are none.
func (k *keyFlags) secret(device bool) (map[string]string, error) {
	switch {
	case k.file == "" && len(k.previous) > 0:
		return nil, process.Usagef("--previous-key-file needs the new passphrase: add --key-file")
	case k.file == "":
		return nil, nil
	case k.ciphertext:
		return nil, process.Usagef("--ciphertext takes no passphrase: omit it or --key-file")
	case !device:
		return nil, process.Usagef("only a kernel device can decrypt a volume: add --device to --key-file")
	}
	return luks.ReadKeyFiles(k.file, k.previous)
}

// check refuses flags under which the user would store plaintext unknowingly.
func (k *keyFlags) check(v *metapb.Volume) error {
	switch expected, encrypted := k.file != "" || k.ciphertext, v.GetPolicy().GetEncrypted(); {
	case encrypted && !expected:
		return fmt.Errorf("%w: %s is encrypted: use --device --key-file FILE, or --ciphertext to get its LUKS2 container", block.ErrPrecondition, label(v))
	case expected && !encrypted:
		return fmt.Errorf("%w: %s is not encrypted: omit --key-file and --ciphertext, or create a volume with --encrypted", block.ErrPrecondition, label(v))
	}
	return nil
}

// addHeader adds the header of an encrypted volume to the requested size. A clone inherits the
// encryption of its source, which may be nil.
func addHeader(ctx context.Context, c *client.Client, in *metapb.CreateVolumeRequest, source *metapb.VolumeRef, flags *policyFlags) (err error) {
	policy := in.GetPolicy()
	if source != nil {
		like, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: source})
		if errors.Is(err, block.ErrNotFound) { // a repeated request succeeds after the source is deleted
			like, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: in.GetName()}})
		}
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
		policy = like.GetVolume().GetPolicy()
	}
	if policy.GetEncrypted() && flags.unencrypted() {
		return fmt.Errorf("%w: a clone keeps the encryption of its source: omit --encrypted=false", block.ErrInvalid)
	}
	in.Size, err = policy.StoredSize(in.GetSize())
	return err
}
