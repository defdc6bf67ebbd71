package kubetrust

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// The files in a plugin's directory.
const (
	modeFile        = "mode.json"
	credentialsFile = "credentials.pem"
)

// lastMode is what a plugin remembers of its cluster.
type lastMode struct {
	Cluster  string `json:"cluster"`   // "": the mode is not known yet
	TLS      bool   `json:"tls"`       // never becomes false again for the same cluster
	PlainNBD bool   `json:"plain_nbd"` // from a server's latest answer over TLS
}

// Enrolled returns the credentials file of a plugin's directory, if the plugin last used TLS.
func Enrolled(dir string) (path string, found bool) {
	m, err := loadMode(dir)
	return filepath.Join(dir, credentialsFile), err == nil && m.TLS
}

func loadMode(dir string) (m lastMode, err error) {
	path := filepath.Join(dir, modeFile)
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, &m)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return m, fmt.Errorf("%w: %s: %w: remove it, and the plugin asks Kubernetes again", block.ErrCorrupt, path, err)
	}
	return m, nil
}

func (m lastMode) save(dir string) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(dir, modeFile), text)
}
