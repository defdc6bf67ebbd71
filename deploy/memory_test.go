package deploy_test

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/api/resource"
)

func TestServerRequestsTheMemoryOfTheManualsExample(t *testing.T) {
	const volumes, terabytes = 300, 4 * 4
	manual, err := os.ReadFile("../docs/install/machines.md")
	check(t, err)
	figure := func(row string) float64 {
		m := regexp.MustCompile(`\| ` + row + `[^|]*\| ([\d.]+) `).FindSubmatch(manual)
		if m == nil {
			t.Fatalf("the manual has no row %q", row)
		}
		n, err := strconv.ParseFloat(string(m[1]), 64)
		check(t, err)
		return n
	}
	var cache, request resource.Quantity
	for _, pod := range pods(t, render(t, "")) {
		for _, c := range pod.Containers {
			for _, arg := range c.Args {
				if size, ok := strings.CutPrefix(arg, "--checksum-cache="); ok {
					cache, request = resource.MustParse(size), *c.Resources.Requests.Memory()
				}
			}
		}
	}
	need := figure("An idle server") + volumes*figure("Each volume") + terabytes*figure("Each TB") +
		float64(cache.Value()>>20)*figure(`The \[cache`) + figure(`\[Requests in flight`)
	if float64(request.Value()>>20) < need {
		t.Errorf("the server needs %v MiB, and requests %s", need, &request)
	}
	for _, text := range []string{fmt.Sprintf("| Total | | %v MiB |", need), fmt.Sprintf("The chart requests `%s`", &request)} {
		if !strings.Contains(string(manual), text) {
			t.Errorf("the manual lacks %q", text)
		}
	}
}

// Values that set only a limit were valid with the request of earlier releases.
func TestServerRequestsAtMostItsMemoryLimit(t *testing.T) {
	for limit, want := range map[string]string{"768Mi": "768Mi", "1G": "1G", "900000000": "900M", "0.75Gi": "768Mi", "2Gi": "1Gi"} {
		limited := 0
		for _, pod := range pods(t, render(t, "server: {resources: {limits: {memory: "+limit+"}}}")) {
			for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
				if !c.Resources.Limits.Memory().Equal(resource.MustParse(limit)) {
					continue
				}
				if limited++; !c.Resources.Requests.Memory().Equal(resource.MustParse(want)) {
					t.Errorf("with the limit %s, container %s requests %s", limit, c.Name, c.Resources.Requests.Memory())
				}
			}
		}
		if limited == 0 {
			t.Errorf("no container has the limit %s", limit)
		}
	}
}
