package deploy_test

import (
	"archive/zip"
	"bytes"
	"debug/elf"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"k8s.io/apimachinery/pkg/api/validate/content"

	"github.com/gabion-storage/gabion/deploy"
)

// distFile returns the absolute path of the only file in dist that matches.
func distFile(t *testing.T, pattern string) string {
	t.Helper()
	dir, err := filepath.Abs("../dist")
	check(t, err)
	found, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(found) != 1 {
		t.Fatalf("%s matches %v: %v", pattern, found, err)
	}
	return found[0]
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestVersionsOfPackages(t *testing.T) {
	t.Setenv("SOURCE_DATE_EPOCH", "86400")
	for version, want := range map[string]string{
		"v1.2.3":                       "1.2.3",
		"1.2.3-rc.1":                   "1.2.3-rc.1",
		"v1.2.3-4-gabcdef12":           "1.2.3+19700102000000.4.gabcdef12",
		"v1.2.3-rc1-dirty":             "1.2.3-rc1+19700102000000.dirty",
		"01234567":                     "0.5.0+19700102000000.01234567",
		"a_very--long-name-of-a-build": "0.5.0+19700102000000.a.very.long.name.of",
		"1.2.3+build":                  "",
		"feature/x":                    "",
		"":                             "",
	} {
		if out, err := exec.Command("../.ci/version", version).Output(); strings.TrimSpace(string(out)) != want || (err != nil) != (want == "") {
			t.Errorf("%q: got %q and %v, want %q", version, out, err, want)
		}
	}
}

func TestPackagedChecksums(t *testing.T) {
	packaged(t)
	checked := run(t, "env", "-C", "../dist", "LC_ALL=C", "sha256sum", "--check", "--strict", "SHA256SUMS")
	files, err := os.ReadDir("../dist")
	if n := strings.Count(checked, ": OK"); err != nil || n != 8 || len(files) != n+1 {
		t.Errorf("dist has %v (%v), and the checksums cover\n%s", files, err, checked)
	}
}

func TestPackagedBillsOfMaterials(t *testing.T) {
	packaged(t)
	ofBinary := []string{"github.com/hashicorp/raft", "google.golang.org/grpc", "stdlib"}
	for pattern, want := range map[string][]string{
		"gabion-*-linux-amd64.spdx.json": ofBinary,
		"gabion-*-linux-arm64.spdx.json": ofBinary,
		"gabion-node-*.spdx.json":        slices.Concat(ofBinary, []string{"cryptsetup-bin", "libc6", "xfsprogs"}),
	} {
		text, err := os.ReadFile(distFile(t, pattern))
		check(t, err)
		var bill struct {
			Packages []struct{ Name, VersionInfo string }
		}
		check(t, json.Unmarshal(text, &bill))
		versions := map[string]string{}
		for _, p := range bill.Packages {
			versions[p.Name] = p.VersionInfo
		}
		for _, name := range want {
			if versions[name] == "" {
				t.Errorf("%s has no version of %s", pattern, name)
			}
		}
	}
}

func TestPackagedBinaries(t *testing.T) {
	packaged(t)
	for arch, machine := range map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64} {
		path, deb, root := distFile(t, "gabion-*-linux-"+arch), distFile(t, "gabion_*_"+arch+".deb"), t.TempDir()
		binary, err := os.ReadFile(path)
		check(t, err)
		f, err := elf.NewFile(bytes.NewReader(binary))
		check(t, err)
		if dynamic := slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }); dynamic || f.Machine != machine {
			t.Errorf("%s is for %v; dynamic: %t", path, f.Machine, dynamic)
		}
		run(t, "dpkg-deb", "--extract", deb, root)
		run(t, "cmp", path, filepath.Join(root, "usr/bin/gabion"))
		run(t, "cmp", path, filepath.Join(root, "usr/bin/kubectl-gabion"))
		if got := run(t, "dpkg-deb", "--field", deb, "Architecture"); got != arch {
			t.Errorf("%s is for %s", deb, got)
		}
	}
}

// dpkg installs, upgrades and purges the package in a container, where the server runs as its user.
func TestPackagedDebianPackage(t *testing.T) {
	version := packaged(t)
	t.Parallel()
	in := container(t, "--volume="+distFile(t, "gabion_*_"+runtime.GOARCH+".deb")+":/gabion.deb:ro")
	in("sh", "-ec", "rm /usr/local/bin/gabion; for i in 1 2; do dpkg --path-include='/usr/share/man/*' --install /gabion.deb; done")
	const want = `700 root /etc/gabion
644 root /lib/systemd/system/gabion-attachd.service
644 root /lib/systemd/system/gabion-disks.service
644 root /lib/systemd/system/gabion-keeper.service
644 root /lib/systemd/system/gabion-server.service
644 root /lib/systemd/system/gabion-volume@.service
755 root /usr/bin/gabion
644 root /usr/share/bash-completion/completions/gabion
644 root /usr/share/doc/gabion/copyright
644 root /usr/share/fish/vendor_completions.d/gabion.fish
644 root /usr/share/gabion/alerts.yaml
644 root /usr/share/gabion/attachd.env
644 root /usr/share/gabion/dashboard.json
644 root /usr/share/gabion/server.env
644 root /usr/share/man/man1/gabion.1.gz
644 root /usr/share/zsh/vendor-completions/_gabion`
	if got := in("sh", "-ec", `stat -c '%a %U %n' /etc/gabion $(sed 's,.*  ,/,' /var/lib/dpkg/info/gabion.md5sums); dpkg --verify gabion`); got != want {
		t.Errorf("the package installs\n%s\nwant\n%s", got, want)
	}
	if got := in("find", "/etc", "-path", "*gabion*"); got != "/etc/gabion" {
		t.Errorf("something is configured or enabled:\n%s", got)
	}
	if got := in("setpriv", "--reuid=gabion", "--regid=gabion", "--clear-groups", "gabion", "--version"); !strings.HasPrefix(got, "gabion "+version+" (") {
		t.Errorf("the package has %q, want version %s", got, version)
	}

	in("bash", "-euo", "pipefail", "-c", `cd /usr/share
		gabion completion bash | cmp - bash-completion/completions/gabion
		gabion completion zsh | cmp - zsh/vendor-completions/_gabion
		gabion completion fish | cmp - fish/vendor_completions.d/gabion.fish
		zcat man/man1/gabion.1.gz | grep -i '^\.TH "\?gabion'`)
	if got, want := in("dpkg-query", "--show", "--showformat=${Version}", "gabion"), run(t, "../.ci/version", version); got != strings.Replace(want, "-", "~", 1) {
		t.Errorf("the package has version %s, and the chart %s", got, want)
	}

	// The binary accepts each unit's command line with the example's flags.
	in("bash", "-euc", `for unit in server attachd; do
		FLAGS=$(sed -n 's/^#\?FLAGS=//p' /usr/share/gabion/$unit.env)
		eval "$(sed -n 's/^ExecStart=//p' /lib/systemd/system/gabion-$unit.service) --help"
	done
	KEEPER_FLAGS=--help
	eval "$(sed -n 's/^ExecStart=//p' /lib/systemd/system/gabion-keeper.service)"`)

	left := in("sh", "-ec", `mkdir -p /var/lib/gabion /etc/systemd/system/multi-user.target.wants
		touch /var/lib/gabion/lock /etc/gabion/server.env
		ln -s /lib/systemd/system/gabion-server.service /etc/systemd/system/multi-user.target.wants
		dpkg --purge gabion >&2; id -un gabion; find /etc /usr /var/lib -path '*gabion*' ! -type d`)
	if left != "gabion\n/etc/gabion/server.env\n/var/lib/gabion/lock" {
		t.Errorf("a purge leaves\n%s", left)
	}
}

func TestPackagedUnits(t *testing.T) {
	packaged(t)
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		t.Skip("systemd-analyze is not installed")
	}
	root := t.TempDir()
	run(t, "dpkg-deb", "--extract", distFile(t, "gabion_*_"+runtime.GOARCH+".deb"), root)
	units, err := filepath.Glob(filepath.Join(root, "lib/systemd/system/*"))
	if err != nil || len(units) != 5 {
		t.Fatal(units, err)
	}
	for _, unit := range units { // the check includes that the program exists
		text, err := os.ReadFile(unit)
		check(t, err)
		check(t, os.WriteFile(unit, bytes.ReplaceAll(text, []byte("=/usr/bin/gabion"), []byte("="+root+"/usr/bin/gabion")), 0o600))
	}
	// Unknown settings are only warnings. Other units of this machine may have some, too.
	out, err := exec.Command("systemd-analyze", append([]string{"verify", "--man=no"}, units...)...).CombinedOutput()
	if err != nil || bytes.Contains(out, []byte("gabion")) {
		t.Errorf("%v\n%s", err, out)
	}
}

func TestPackagedChart(t *testing.T) {
	packaged(t)
	path := distFile(t, "gabion-*.tgz")
	chart, err := loader.Load(path)
	check(t, err)
	if filepath.Base(path) != "gabion-"+chart.Metadata.Version+".tgz" || chart.Schema == nil {
		t.Errorf("%s has version %s, and a schema of %d bytes", path, chart.Metadata.Version, len(chart.Schema))
	}
	manifests, _, err := deploy.RenderChart(chart, everything)
	check(t, err)
	objects, ofSources := decode(t, manifests), render(t, everything)
	if len(objects) != len(ofSources) {
		t.Errorf("it has %d objects, and the sources have %d", len(objects), len(ofSources))
	}
	for name, o := range objects {
		for key, value := range o.GetLabels() {
			if problems := content.IsLabelValue(value); problems != nil {
				t.Errorf("%s: %s=%s: %v", name, key, value, problems)
			}
		}
	}
	for name, pod := range pods(t, objects) {
		if got := pod.Containers[0].Image; got != os.Getenv("GABION_IMAGE") {
			t.Errorf("%s runs %s", name, got)
		}
	}
}

// The module installs from a proxy, as a release would, and the binary knows its version.
func TestPackagedModule(t *testing.T) {
	packaged(t)
	t.Parallel()
	const module, version = "github.com/gabion-storage/gabion", "v0.99.1"
	proxy, bin := t.TempDir(), t.TempDir()
	dir := filepath.Join(proxy, module, "@v")
	check(t, os.MkdirAll(dir, 0o700))
	var archive bytes.Buffer
	w := zip.NewWriter(&archive)
	for _, top := range []string{"go.mod", "go.sum", "cmd", "csi", "internal", "nbd", "raft", "server"} {
		check(t, fs.WalkDir(os.DirFS(".."), top, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || strings.Contains(path, "/testdata/") {
				return err
			}
			data, err := os.ReadFile(filepath.Join("..", path))
			f, createErr := w.Create(module + "@" + version + "/" + path)
			if err = errors.Join(err, createErr); err == nil {
				_, err = f.Write(data)
			}
			return err
		}))
	}
	check(t, w.Close())
	mod, err := os.ReadFile("../go.mod")
	check(t, err)
	for name, data := range map[string][]byte{
		"list": []byte(version), version + ".info": []byte(`{"Version":"` + version + `"}`), version + ".mod": mod, version + ".zip": archive.Bytes(),
	} {
		check(t, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
	// The real module cache serves the dependencies, and stays free of the invented version.
	downloads := filepath.Join(run(t, "go", "env", "GOMODCACHE"), "cache", "download")
	run(t, "env", "GOPROXY=file://"+proxy+",file://"+downloads, "GOSUMDB=off", "GOMODCACHE="+t.TempDir(), "GOBIN="+bin, "CGO_ENABLED=0",
		"go", "install", "-modcacherw", "-trimpath", module+"/cmd/gabion@"+version)
	if got := run(t, filepath.Join(bin, "gabion"), "--version"); !strings.HasPrefix(got, "gabion "+version+" (") {
		t.Errorf("got %q, want version %s", got, version)
	}
}
