package metapb

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The lifetimes of certificates and join tokens.
const (
	DefaultCertificateLifetime = 90 * 24 * time.Hour
	MinCertificateLifetime     = 5 * time.Second
	MaxCertificateLifetime     = 3650 * 24 * time.Hour

	DefaultJoinTokenLifetime = time.Hour
	MaxJoinTokenLifetime     = 365 * 24 * time.Hour
)

// ValidateCertificateLifetime returns ErrInvalid unless certificates can have the lifetime.
func ValidateCertificateLifetime(d time.Duration) error {
	if d < MinCertificateLifetime || d > MaxCertificateLifetime {
		return fmt.Errorf("%w: certificate lifetime %v: must be from %v to %.0fh (10 years)",
			block.ErrInvalid, d, MinCertificateLifetime, MaxCertificateLifetime.Hours())
	}
	return nil
}
