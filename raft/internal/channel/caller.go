package channel

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// CallerHeader is the gRPC header in which a server names the caller that it acts for.
const CallerHeader = "gabion-caller-bin"

// Caller is the origin of a call.
type Caller struct {
	Identity    *metapb.Identity // nil without a certificate
	Fingerprint []byte           // of the certificate's key; nil if only a server vouches for Identity
	TLS         bool
}

// callerJSON is the value of CallerHeader. Its zero value is the caller with the fewest rights.
type callerJSON struct {
	Identity    string `json:"identity,omitempty"`
	Fingerprint []byte `json:"fingerprint,omitempty"`
	Plain       bool   `json:"plain,omitempty"`
}

// Header returns the caller as a value of CallerHeader.
func (c Caller) Header() string {
	j := callerJSON{Fingerprint: c.Fingerprint, Plain: !c.TLS}
	if c.Identity.GetRole() != metapb.Identity_ANONYMOUS {
		j.Identity = c.Identity.Text()
	}
	text, _ := json.Marshal(j) // never fails for these types
	return string(text)
}

// ParseCaller is the inverse of Header.
func ParseCaller(header string) (Caller, error) {
	var j callerJSON
	if err := json.Unmarshal([]byte(header), &j); err != nil {
		return Caller{}, fmt.Errorf("%w: header %s: %w", block.ErrInvalid, CallerHeader, err)
	}
	if j.Plain || j.Identity == "" {
		return Caller{TLS: !j.Plain}, nil
	}
	id, err := metapb.ParseIdentity(j.Identity)
	return Caller{Identity: id, Fingerprint: j.Fingerprint, TLS: true}, err
}

// EpochHeader carries the metadata epoch of a calling server, unless that is the zero epoch.
const EpochHeader = "gabion-epoch"

// FormatEpoch returns the value of EpochHeader.
func FormatEpoch(e block.MetadataEpoch) string { return fmt.Sprintf("%d/%s", e.Number, e.ID) }

// ParseEpoch is the inverse of FormatEpoch.
func ParseEpoch(text string) (block.MetadataEpoch, error) {
	number, id, _ := strings.Cut(text, "/")
	n, badNumber := strconv.ParseUint(number, 10, 64)
	u, badID := block.ParseUUID(id)
	if badNumber != nil || badID != nil {
		return block.MetadataEpoch{}, fmt.Errorf("%w: the header %s must be NUMBER/UUID, not %.80q", block.ErrInvalid, EpochHeader, text)
	}
	return block.MetadataEpoch{Number: n, ID: u}, nil
}
