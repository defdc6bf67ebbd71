package peer

import "cmp"

// Feature says whether a peer runs with something that costs time, such as TLS. It is empty if
// that is unknown.
type Feature string

// The known states of a Feature.
const (
	On  Feature = "on"
	Off Feature = "off"
)

func (f Feature) String() string { return cmp.Or(string(f), "unknown") }

// featureOf converts a setting, which is nil if it is unknown.
func featureOf(enabled *bool) Feature {
	switch {
	case enabled == nil:
		return ""
	case *enabled:
		return On
	default:
		return Off
	}
}
