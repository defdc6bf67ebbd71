package credentials

import "github.com/gabion-storage/gabion/cmd/internal/pki"

// Follow returns a source of plain connections. Find replaces it.
func Follow(func() (*pki.Credentials, error)) *Source {
	s := At("")
	s.servers = []string{""}
	return s
}
