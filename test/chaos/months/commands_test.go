package months

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// TestEveryCommandIsClassified needs neither root nor servers, and is part of make test.
func TestEveryCommandIsClassified(t *testing.T) {
	classified := append(drawnCommands(), splitCommands(readOnly)...)
	for _, list := range excluded {
		classified = append(classified, splitCommands(list)...)
	}
	for _, command := range append(cliCommands(t), csiCalls()...) {
		if i := slices.Index(classified, command); i >= 0 {
			classified = slices.Delete(classified, i, i+1)
		} else {
			t.Errorf("the months run does not know %q: give it an operation in operations_test.go, or list it as read-only", command)
		}
	}
	for _, command := range classified {
		t.Errorf("%q is listed twice, or does not exist", command)
	}
}

// TestEveryDrawnCommandIsSent keeps the table from claiming a command that no code sends.
func TestEveryDrawnCommandIsSent(t *testing.T) {
	var source []byte
	for _, file := range testkit.Must(filepath.Glob("*.go")) {
		if file != "operations_test.go" {
			source = append(source, testkit.Must(os.ReadFile(file))...)
		}
	}
	for _, command := range drawnCommands() {
		if !bytes.Contains(source, []byte(strconv.Quote(command))) {
			t.Errorf("no operation sends %q", command)
		}
	}
}

// cliCommands returns the leaves of the binary's command tree, from which it makes its manual page.
func cliCommands(t *testing.T) (leaves []string) {
	manual, err := exec.Command(testkit.Must(cluster.Binary(t.TempDir())), "manual-page").Output()
	testkit.Check(t, err)
	heading := regexp.MustCompile(`(?m)^\.SS "gabion((?: [a-z][a-z0-9-]*)+)`)
	for _, match := range heading.FindAllStringSubmatch(strings.ReplaceAll(string(manual), `\-`, "-"), -1) {
		command := match[1][1:]
		leaves = append(slices.DeleteFunc(leaves, func(parent string) bool { return strings.HasPrefix(command, parent+" ") }), command)
	}
	return leaves
}

// csiCalls returns the methods of all services of the CSI specification.
func csiCalls() (calls []string) {
	services := new(csi.Volume).ProtoReflect().Descriptor().ParentFile().Services()
	for i := range services.Len() {
		service := services.Get(i)
		for j := range service.Methods().Len() {
			calls = append(calls, fmt.Sprintf("%s/%s", service.Name(), service.Methods().Get(j).Name()))
		}
	}
	return calls
}
