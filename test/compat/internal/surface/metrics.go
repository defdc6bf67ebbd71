package surface

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/types"
	"slices"
	"strings"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

const metricPrefix = "gabion_"

// identityLabels have values that differ between clusters or builds. The values of all other
// labels, such as op="read", are part of the interface.
var identityLabels = []string{"volume_id", "volume", "disk_id", "path", "version", "commit", "go"}

// AddScrape adds Gabion's metrics in a Prometheus scrape: type, labels and histogram buckets.
// A new label is a change, because it alters how queries match and aggregate series.
func (s Surface) AddScrape(text string) error {
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(strings.NewReader(text))
	if err != nil {
		return err
	}
	for name, family := range families {
		if !strings.HasPrefix(name, metricPrefix) {
			continue
		}
		for _, series := range family.GetMetric() {
			var labels []string
			for _, l := range series.GetLabel() {
				labels = append(labels, l.GetName())
				if !slices.Contains(identityLabels, l.GetName()) {
					s[fmt.Sprintf("metric %s{%s=%q}", name, l.GetName(), l.GetValue())] = ""
				}
			}
			for _, bucket := range series.GetHistogram().GetBucket() {
				s[fmt.Sprintf(`metric %s{le="%g"}`, name, bucket.GetUpperBound())] = ""
			}
			s["metric "+name] = family.GetType().String() + labelSet(labels)
		}
	}
	return nil
}

// AddDeclaredMetrics adds the metrics that a package declares, which covers those that appear only
// on a host with kernel devices. A declaration is a call with a constant name of a function whose
// parameters begin like those of prometheus.NewDesc: a name, "help", and a list of labels.
func (s Surface) AddDeclaredMetrics(info *types.Info) {
	for expr := range info.Types {
		call, ok := expr.(*ast.CallExpr)
		if !ok || len(call.Args) < 2 {
			continue
		}
		f, ok := info.TypeOf(call.Fun).(*types.Signature)
		if !ok || f.Params().Len() < 3 || f.Params().At(1).Name() != "help" || f.Params().At(2).Type().String() != "[]string" {
			continue
		}
		if name := info.Types[call.Args[0]].Value; name != nil && name.Kind() == constant.String {
			var labels []string
			for _, arg := range call.Args[2:] {
				labels = append(labels, Strings(info, arg)...)
			}
			s["metric "+metricPrefix+strings.TrimPrefix(constant.StringVal(name), metricPrefix)] = labelSet(labels)
		}
	}
}

func labelSet(labels []string) string {
	slices.Sort(labels)
	return "{" + strings.Join(labels, ",") + "}"
}

// Strings returns the values of the constant string expressions within a syntax node.
func Strings(info *types.Info, root ast.Node) (values []string) {
	ast.Inspect(root, func(n ast.Node) bool {
		expr, _ := n.(ast.Expr)
		v := info.Types[expr].Value
		if v != nil && v.Kind() == constant.String {
			values = append(values, constant.StringVal(v))
		}
		return v == nil
	})
	return values
}
