// Package deploy renders the Helm chart. It is a module of its own, so that Helm and the API of Kubernetes stay out of the
// binary's dependencies.
package deploy

import (
	"embed"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/loader/archive"
	chart "helm.sh/helm/v4/pkg/chart/v2"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	"sigs.k8s.io/yaml"
)

//go:embed all:helm/gabion
var files embed.FS

const (
	notes = "gabion/templates/NOTES.txt" // the template that Helm prints
	hooks = "gabion/templates/hooks/"    // templates that only Helm may apply, at their time
)

// Render is what `helm template gabion helm/gabion --namespace gabion --no-hooks` prints, with
// values as YAML: the manifests in the order of their templates' names, and the notes.
func Render(values string) (manifests, note string, err error) {
	chart, err := load()
	if err != nil {
		return "", "", err
	}
	return renderChart(chart, values)
}

func renderChart(chart *chart.Chart, values string) (manifests, note string, err error) {
	given := map[string]any{}
	if err := yaml.UnmarshalStrict([]byte(values), &given); err != nil {
		return "", "", fmt.Errorf("values: %w", err)
	}
	release := common.ReleaseOptions{Name: "gabion", Namespace: "gabion", Revision: 1, IsInstall: true}
	all, err := util.ToRenderValues(chart, given, release, common.DefaultCapabilities)
	if err != nil {
		return "", "", err
	}
	rendered, err := engine.Render(chart, all)
	if err != nil {
		return "", "", err
	}
	var out strings.Builder
	for _, name := range slices.Sorted(maps.Keys(rendered)) {
		text := strings.TrimSpace(rendered[name])
		if name == notes || strings.HasPrefix(name, hooks) || text == "" {
			continue
		}
		fmt.Fprintf(&out, "---\n%s\n", strings.TrimPrefix(text, "---\n"))
	}
	return out.String(), rendered[notes], nil
}

// load reads the chart as Helm does.
func load() (*chart.Chart, error) {
	dir, err := fs.Sub(files, "helm/gabion")
	if err != nil {
		return nil, err
	}
	var list []*archive.BufferedFile
	err = fs.WalkDir(dir, ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := fs.ReadFile(dir, path)
		list = append(list, &archive.BufferedFile{Name: path, Data: data})
		return err
	})
	if err != nil {
		return nil, err
	}
	return loader.LoadFiles(list)
}
