package kubetrust

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/cmd/internal/pki"
	"github.com/gabion-storage/gabion/server/block"
)

const modeFile = "mode.json"

// lastMode is what a plugin remembers of the ConfigMap.
type lastMode struct {
	Cluster string `json:"cluster"` // "": the mode is not known yet
	TLS     bool   `json:"tls"`     // never becomes false again for the same cluster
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
	return pki.WriteFile(filepath.Join(dir, modeFile), text)
}
