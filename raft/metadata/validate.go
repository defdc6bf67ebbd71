package metadata

import (
	"cmp"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Limits on the contents of a command, which keep the state encodable.
const (
	maxName         = 128  // bytes of a volume's or a rack's name
	maxNodeName     = 253  // bytes of a node's or a claim's name: a DNS name
	maxText         = 1024 // bytes of an address, a path, a problem
	minToken        = 16
	maxToken        = 64
	maxDisks        = 1024 // in one command
	maxExtentGroups = 256  // in one command
)

// ValidateName returns ErrInvalid unless name is a valid volume name. As in CSI, that is 1 to 128
// bytes of UTF-8 without control characters other than tabs and line endings. Names are compared
// byte by byte and never normalised.
func ValidateName(name string) error {
	return checkName("volume name", name, maxName, controlButSpace)
}

// ValidateNodeName returns ErrInvalid unless name is valid for a node or a consumer.
func ValidateNodeName(name string) error { return checkName("node name", name, maxNodeName, control) }

// ValidateRack returns ErrInvalid unless name is valid for a rack.
func ValidateRack(name string) error { return checkName("rack name", name, maxName, control) }

func checkOptionalRack(name string) error {
	if name == "" {
		return nil
	}
	return ValidateRack(name)
}

func checkClaim(c *metapb.Claim) error {
	if c == nil {
		return nil
	}
	return cmp.Or(checkName("claim's namespace", c.Namespace, maxNodeName, control), checkName("claim's name", c.Name, maxNodeName, control))
}

func checkName(what, name string, limit int, banned func(rune) bool) error {
	switch {
	case name == "":
		return fmt.Errorf("%w: the %s is empty", block.ErrInvalid, what)
	case len(name) > limit:
		return fmt.Errorf("%w: the %s %.40q... has %d bytes; at most %d are allowed", block.ErrInvalid, what, name, len(name), limit)
	case !utf8.ValidString(name):
		return fmt.Errorf("%w: the %s %q is not valid UTF-8", block.ErrInvalid, what, name)
	case strings.ContainsFunc(name, banned):
		return fmt.Errorf("%w: the %s %q contains a control character", block.ErrInvalid, what, name)
	}
	return nil
}

func control(r rune) bool { return r < 0x20 || r >= 0x7f && r <= 0x9f }

func controlButSpace(r rune) bool { return control(r) && !strings.ContainsRune("\t\n\r", r) }

func checkText(what string, texts ...string) error {
	for _, s := range texts {
		if len(s) > maxText {
			return fmt.Errorf("%w: an address or text of %s has %d bytes; at most %d are allowed",
				block.ErrInvalid, what, len(s), maxText)
		}
	}
	return nil
}

func parseVolume(s string) (block.VolumeID, error) {
	u, err := parseID("volume", s)
	return block.VolumeID{UUID: u}, err
}

func parseDisk(s string) (block.DiskID, error) {
	u, err := parseID("disk", s)
	return block.DiskID{UUID: u}, err
}

func parseID(what, s string) (block.UUID, error) {
	u, err := block.ParseUUID(s)
	switch {
	case err != nil:
		return u, fmt.Errorf("%s id: %w", what, err)
	case u.IsZero():
		return u, fmt.Errorf("%w: the %s id is all zeros", block.ErrInvalid, what)
	}
	return u, nil
}

// checkIncarnation requires valid boot, process and instance ids. Without all three, an incarnation
// cannot be compared with another.
func checkIncarnation(i *metapb.Incarnation) error {
	for _, part := range []struct{ what, id string }{{"boot", i.Boot}, {"process", i.Process}, {"instance", i.Instance}} {
		if _, err := parseID("incarnation's "+part.what, part.id); err != nil {
			return err
		}
	}
	return nil
}
