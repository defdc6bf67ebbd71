package trust

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// The files of a store.
const (
	keysFile        = "tls/keys.pem"
	stateFile       = "tls/security.pb"
	credentialsFile = "tls/credentials.pem"
	peersFile       = "tls/peers"
	// markerFile is outside tls/, so that losing that directory does not turn TLS off.
	markerFile = "tls-enabled"
)

// store is a server's data directory.
type store string

func (s store) path(file string) string { return filepath.Join(string(s), file) }

// read returns nil for a file that does not exist.
func (s store) read(file string) ([]byte, error) {
	content, err := os.ReadFile(s.path(file))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return content, err
}

// write replaces a file, unless it has that content already.
func (s store) write(file string, content []byte) error {
	if old, err := s.read(file); err == nil && bytes.Equal(old, content) {
		return nil
	}
	if os.Mkdir(filepath.Dir(s.path(file)), 0o700) == nil {
		if err := atomicfile.SyncDir(string(s)); err != nil {
			return err
		}
	}
	return atomicfile.Write(s.path(file), content)
}

// keys returns the server's keys, and creates them at the first call.
func (s store) keys() (*pki.ServerKeys, error) {
	text, err := s.read(keysFile)
	if err != nil {
		return nil, err
	}
	if text != nil {
		keys, err := pki.ParseServerKeys(text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w: %s", s.path(keysFile), err, s.enrollAdvice())
		}
		return keys, nil
	}
	keys, err := pki.NewServerKeys()
	if err != nil {
		return nil, err
	}
	if text, err = keys.Encode(); err != nil {
		return nil, err
	}
	return keys, s.write(keysFile, text)
}

func (s store) enrollAdvice() string {
	return "delete " + filepath.Dir(s.path(keysFile)) + ", and start the server with --join and a join token"
}

// loadState returns nil if no state is stored.
func (s store) loadState() (*metapb.Security, error) {
	content, err := s.read(stateFile)
	if content == nil || err != nil {
		return nil, err
	}
	state, ok := decodeState(content)
	if !ok {
		return nil, fmt.Errorf("%w: %s is damaged: replace it with the same file of another server", block.ErrCorrupt, s.path(stateFile))
	}
	return state, nil
}

func decodeState(content []byte) (*metapb.Security, bool) {
	body := content[:max(0, len(content)-sha256.Size)]
	sum, state := sha256.Sum256(body), new(metapb.Security)
	return state, bytes.Equal(sum[:], content[len(body):]) && proto.Unmarshal(body, state) == nil
}

func (s store) saveState(state *metapb.Security) error {
	body, err := proto.Marshal(state)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(body)
	if err := s.write(stateFile, append(body, sum[:]...)); err != nil {
		return err
	}
	return s.write(markerFile, []byte("This server's cluster uses TLS. Its keys are in tls/.\n"))
}
