package metapb

import (
	"fmt"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
)

// maxIdentityName leaves room for USER@NODE with the longest node name.
const maxIdentityName = 320

// Text returns the role as it is written in certificates, flags and events, such as "read-only".
func (r Identity_Role) Text() string {
	return strings.ReplaceAll(strings.ToLower(r.String()), "_", "-")
}

// parseRole is the inverse of Text, for the roles that a certificate can have.
func parseRole(text string) (Identity_Role, error) {
	for number := range Identity_Role_name {
		if r := Identity_Role(number); r != Identity_ANONYMOUS && r.Text() == text {
			return r, nil
		}
	}
	return 0, fmt.Errorf("%w: role %.40q: must be admin, read-only, server, controller or node", block.ErrInvalid, text)
}

// Text returns ROLE:NAME, or "anonymous".
func (i *Identity) Text() string {
	if i.GetRole() == Identity_ANONYMOUS {
		return Identity_ANONYMOUS.Text()
	}
	return i.GetRole().Text() + ":" + i.GetName()
}

// ParseIdentity reads ROLE:NAME.
func ParseIdentity(text string) (*Identity, error) {
	prefix, name, complete := strings.Cut(text, ":")
	role, err := parseRole(prefix)
	if err != nil && complete {
		return nil, err
	}
	unprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	if name == "" || len(name) > maxIdentityName || !utf8.ValidString(name) || strings.ContainsFunc(name, unprintable) {
		return nil, fmt.Errorf("%w: identity %.60q: must be ROLE:NAME, with a printable name of 1 to %d bytes", block.ErrInvalid, text, maxIdentityName)
	}
	return &Identity{Role: role, Name: name}, nil
}

// Equal reports whether two identities have the same role and name.
func (i *Identity) Equal(other *Identity) bool {
	return i.GetRole() == other.GetRole() && i.GetName() == other.GetName()
}

// Text returns the mode as users see it: off, preparing, optional or required.
func (m TLSMode) Text() string { return strings.ToLower(strings.TrimPrefix(m.String(), "TLS_")) }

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
