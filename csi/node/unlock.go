package node

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Unlocker is an Attacher that supports encrypted volumes. With any other Attacher, the service
// refuses to stage them.
type Unlocker interface {
	Attacher
	// Unlock returns the decrypted device over an attached one. From then on, the other methods
	// report, grow and remove that device in place of the attached one. Unlock encrypts a blank
	// volume and leaves it FormatStarted. secret is the request's CSI secret, and may be empty.
	// ErrPermission: the passphrase is wrong, and the volume is unchanged.
	Unlock(ctx context.Context, attached Device, secret map[string]string) (Device, error)
}

// KMSUnlocker is an Unlocker that supports volumes with a kmsKeyId.
type KMSUnlocker interface {
	Unlocker
	// UnlockWithKMS is Unlock with a random key, which the transit key keyID wraps. secret says how
	// to reach the key service. If that fails, the volume is not formatted.
	UnlockWithKMS(ctx context.Context, attached Device, secret map[string]string, keyID string) (Device, error)
}

// unlock returns an encrypted volume's decrypted device and its new format state.
func (s *Service) unlock(ctx context.Context, attached Device, r stageRequest) (Device, Volume, error) {
	dev, err := s.decrypt(ctx, attached, r)
	if err != nil {
		return Device{}, Volume{}, err
	}
	r.attachment = attached.Attachment
	v, err := s.describe(ctx, r)
	return dev, v, err
}

func (s *Service) decrypt(ctx context.Context, attached Device, r stageRequest) (Device, error) {
	if u, ok := s.cfg.Attacher.(KMSUnlocker); ok && r.kmsKeyID != "" {
		return u.UnlockWithKMS(ctx, attached, r.secret, r.kmsKeyID)
	}
	if u, ok := s.cfg.Attacher.(Unlocker); ok && r.kmsKeyID == "" {
		return u.Unlock(ctx, attached, r.secret)
	}
	return Device{}, fmt.Errorf("%w: it is encrypted, and this node plugin cannot unlock volumes of its kind", block.ErrPrecondition)
}
