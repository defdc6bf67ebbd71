package compat

import (
	"errors"
	"go/ast"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

// parameter is a StorageClass parameter with one of its values.
type parameter struct{ key, value string }

var word = regexp.MustCompile(`^\w[\w./-]*$`)

// parameterWords returns candidates for keys and values: the one-word string constants of the
// packages that define a volume's policy.
func parameterWords(t *testing.T, b *build) (words []string) {
	for _, p := range b.under(t, "csi/controller", "raft/metapb") {
		for _, file := range p.Syntax {
			if !ast.IsGenerated(file) {
				words = append(words, surface.Strings(p.TypesInfo, file)...)
			}
		}
	}
	slices.Sort(words)
	return slices.DeleteFunc(slices.Compact(words), func(s string) bool { return !word.MatchString(s) })
}

// discoverParameters returns the pairs of words that the controller accepts. This depends neither
// on the structure of its parser nor on the wording of its errors.
func (p *controller) discoverParameters(t *testing.T, words []string) (accepted []parameter) {
	const freeText, unknownKey = "free-text", "no-parameter-has-this-name"
	_, unknown := p.CreateVolume(bounded(t), createRequest("class", map[string]string{unknownKey: freeText}))
	for _, key := range words {
		ctx := bounded(t)
		for _, value := range append([]string{freeText}, words...) {
			created, err := p.CreateVolume(ctx, createRequest("class", map[string]string{key: value}))
			if status.Code(err) == codes.InvalidArgument {
				if refusal(err) == strings.ReplaceAll(refusal(unknown), unknownKey, key) {
					break // the word is no key, so no other value can succeed
				}
				continue
			}
			testkit.Check(t, err)
			_, err = p.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: created.GetVolume().GetVolumeId()})
			testkit.Check(t, err)
			if accepted = append(accepted, parameter{key, value}); value == freeText {
				break
			}
		}
	}
	t.Logf("released StorageClass parameters, from %d words: %v", len(words), accepted)
	return accepted
}

// refusal returns the controller's message, without the number that record gave the call.
func refusal(err error) string { return status.Convert(errors.Unwrap(err)).Message() }

// observeParameters records the volume that each parameter produces, which also shows the defaults
// of the other parameters.
func (c *testCluster) observeParameters(t *testing.T, p *controller, parameters []parameter) {
	for _, given := range parameters {
		name := "StorageClass " + given.key + "=" + given.value
		created, err := p.CreateVolume(bounded(t), createRequest("class", map[string]string{given.key: given.value}))
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		shown, err := c.cliOf(t, c.released).CLI(bounded(t), "volume", "show", "class", "-o", "json")
		testkit.Check(t, err)
		testkit.Check(t, p.observed.AddJSON(name, shown, cliVolatile))
		_, err = p.DeleteVolume(bounded(t), &csi.DeleteVolumeRequest{VolumeId: created.GetVolume().GetVolumeId()})
		testkit.Check(t, err)
	}
}
