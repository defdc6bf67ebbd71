package vm

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
)

// Image is the name of the image with all programs of the guest, and with the node plugin as its
// command.
const Image = "localhost/gabion-node:test"

// commands are the images that a guest has, with what they run.
var commands = map[string][]string{
	Image:                  {"gabion", "csi", "--mode", "node"},
	"localhost/pause:test": {"sleep", "infinity"},
}

// writeImages writes the archive of the images, as `docker save` does. All have the same layer,
// which is empty.
func writeImages(path string) error {
	var layer bytes.Buffer
	if err := tar.NewWriter(&layer).Close(); err != nil {
		return err
	}
	files := map[string][]byte{"layer.tar": layer.Bytes()}
	type image struct {
		Config   string
		RepoTags []string
		Layers   []string
	}
	var manifest []image
	for _, name := range slices.Sorted(maps.Keys(commands)) {
		config, err := json.Marshal(map[string]any{
			"architecture": "amd64", "os": "linux",
			"config": map[string]any{"Entrypoint": commands[name], "Env": []string{"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}},
			"rootfs": map[string]any{"type": "layers", "diff_ids": []string{fmt.Sprintf("sha256:%x", sha256.Sum256(layer.Bytes()))}},
		})
		if err != nil {
			return err
		}
		file := fmt.Sprintf("%x.json", sha256.Sum256(config))
		files[file] = config
		manifest = append(manifest, image{Config: file, RepoTags: []string{name}, Layers: []string{"layer.tar"}})
	}
	var err error
	if files["manifest.json"], err = json.Marshal(manifest); err != nil {
		return err
	}
	return writeTar(path, files)
}

func writeTar(path string, files map[string][]byte) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	w := tar.NewWriter(f)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if err := w.WriteHeader(&tar.Header{Name: name, Mode: 0o644, Size: int64(len(files[name]))}); err != nil {
			return err
		}
		if _, err := w.Write(files[name]); err != nil {
			return err
		}
	}
	if err := w.Close(); err != nil {
		return err
	}
	return f.Close()
}
