package deploy

// RenderChart is Render for a chart other than the embedded one.
var RenderChart = renderChart
