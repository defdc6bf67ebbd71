package peer

import (
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const describedFiles = `{
  "name": "files", "replicas": 1, "durability": "after a flush", "pids": [], "write_through": ["sync=1"],
  "fio": ["ioengine=psync", "filename=DIR/{volume}"],
  "create": ["truncate", "--size", "{size}", "DIR/{volume}"],
  "delete": ["rm", "DIR/{volume}"],
  "snapshot": ["cp", "DIR/{volume}", "DIR/{volume}@{snapshot}"],
  "delete_snapshot": ["rm", "DIR/{volume}@{snapshot}"]
}`

const describedVolumeOnly = `{
  "name": "one", "replicas": 1, "durability": "after a flush", "size": 4194304,
  "fio": ["ioengine=psync", "filename=DIR/${FILE}"], "env": ["FILE=volume"]
}`

func TestDescriptionErrors(t *testing.T) {
	const files, one = describedFiles, describedVolumeOnly
	for _, c := range []struct{ text, old, edited, want string }{
		{"", "", "", "one complete JSON object"},
		{"[]", "", "", "one complete JSON object"},
		{"\xff\xfe{\x00}\x00", "", "", "save it as UTF-8"},
		{one + one, "", "", "text follows"},
		{one, `volume"]`, `volume"],`, "line 4 is not valid JSON"},
		{one, `"size"`, `"sise"`, `unknown field "sise"`},
		{one, `4194304`, `"4M"`, `line 2: "size" must be an integer`},
		{one, `4194304`, `4`, "in bytes"},
		{one, `"one"`, `"../one"`, `"name" is "../one"`},
		{one, `"replicas": 1,`, ``, `"replicas" must`},
		{one, `after a flush`, ``, `"durability" must`},
		{one, `ioengine=psync`, `direct=1`, "must contain an ioengine"},
		{one, `ioengine=psync`, `--ioengine=psync`, "without dashes"},
		{one, `psync`, `psync\n[job]`, "name=value"},
		{one, `psync"`, `psync", "exec_prerun=true"`, "remove them"},
		{one, `FILE=volume`, `FILE`, "NAME=value"},
		{one, `${FILE}`, `{volume}`, `"fio" contains {volume}, which has no value there`},
		{files, `[]`, `[0]`, "positive and distinct"},
		{files, `[]`, `[7, 7]`, "positive and distinct"},
		{files, `[]`, `["7"]`, `"pids" must be an array of integers`},
		{files, `"pids": []`, `"size": 4194304`, "describes an existing volume"},
		{files, `["rm", "DIR/{volume}"]`, `"rm x"`, `line 5: "delete" must be an array of strings`},
		{files, `["rm", "DIR/{volume}"]`, `[]`, `"create" and "delete" require`},
		{files, `["rm", "DIR/{volume}@{snapshot}"]`, `[]`, `"snapshot" and "delete_snapshot" require`},
		{files, `filename=DIR/{volume}`, `filename=DIR/mine`, `"fio" must contain {volume}`},
		{files, `{size}`, `{bytes}`, `"create" contains {bytes}`},
	} {
		_, err := parseDescription([]byte(strings.Replace(c.text, c.old, c.edited, 1)))
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("with %s for %s: got %v, want %q", c.edited, c.old, err, c.want)
		}
	}
}

func TestDescriptionSavedOnWindows(t *testing.T) {
	want, err := parseDescription([]byte(describedFiles))
	testkit.Check(t, err)
	got, err := parseDescription([]byte("\ufeff" + strings.ReplaceAll(describedFiles, "\n", "\r\n")))
	testkit.Check(t, err)
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestDescriptionsInTheManual(t *testing.T) {
	page, err := os.ReadFile("../../peers.md")
	testkit.Check(t, err)
	examples := regexp.MustCompile("(?s)```json\n(.*?)```").FindAllSubmatch(page, -1)
	if len(examples) == 0 {
		t.Fatal("the page has no examples")
	}
	for _, example := range examples {
		if _, err := parseDescription(example[1]); err != nil {
			t.Errorf("%v in\n%s", err, example[1])
		}
	}
}

// An accepted description yields fio options of one line each, in which nothing is left to expand.
func FuzzDescription(f *testing.F) {
	f.Add([]byte(describedFiles))
	f.Add([]byte(describedVolumeOnly))
	f.Fuzz(func(t *testing.T, text []byte) {
		d, err := parseDescription(text)
		if err != nil {
			return
		}
		v := describedVolume{system: d, writeThrough: true, name: "-", size: trialSize}
		for _, option := range v.Target().Options {
			if !fioOption.MatchString(option) || strings.Count(option, volumeName) > strings.Count(option, "$"+volumeName) {
				t.Errorf("accepted the option %q", option)
			}
		}
	})
}
