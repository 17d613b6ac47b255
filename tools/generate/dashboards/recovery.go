package main

import "github.com/grafana/grafana-foundation-sdk/go/units"

const (
	hour = 60 * 60 // in seconds
	day  = 24 * hour
)

func byServer(expr string) string { return maxBy("name", named(expr)) }

func serverQuery(expr string) []query { return []query{{"{{name}}", byServer(expr)}} }

var recovery = board{
	name: "recovery", title: "Recovery",
	description: "How much would be lost if the site failed now? Is the backup written, and is it known to restore?",
	rows: []row{
		{"Status", []line{
			{
				stat{
					title: "Backup lag", help: "Age of the oldest change that the backup or a standby lacks.",
					unit: units.Seconds, limits: lagLimits,
					expr: "max(rxvision_recovery_lag_seconds)",
				},
				stat{
					title: "Problems", help: "`rxvision recovery status` describes them.", limits: wantZero,
					expr: "max(rxvision_recovery_problems)",
				},
				stat{
					title: "Writes", help: "A fenced server rejects writes because it cannot renew its lease in the bucket.",
					limits: wantZero, states: []string{"Accepted", "Fenced"},
					expr: "max(rxvision_recovery_fenced)",
				},
				stat{
					title: "Uncopied models", help: "Model versions that the backup lacks.", limits: wantZero,
					expr: "max(rxvision_recovery_uncopied_models)",
				},
				stat{
					title: "Last good drill", help: "Time since the start of the last drill that passed.",
					unit: units.Seconds, limits: above(day+2*hour, 2*day), age: true,
					expr: "time() - max(rxvision_recovery_drill_last_success_timestamp_seconds)",
				},
				stat{
					title: "Last archive", help: "Age of the newest scheduled archive.", empty: "Off",
					unit: units.Seconds, age: true,
					expr: "time() - max(rxvision_archive_last_success_timestamp_seconds)",
				},
			},
			{table{
				title: "Servers", help: "One server of the active site ships the log. All should know the same epoch.",
				labels: []string{"name"},
				columns: []column{
					{title: "Lag", unit: units.Seconds, limits: lagLimits, expr: byServer("rxvision_recovery_lag_seconds")},
					{title: "Site", states: []string{"Active", "Standby"}, expr: byServer("rxvision_recovery_standby")},
					{title: "Ships the log", states: []string{"No", "Yes"}, expr: byServer("rxvision_recovery_shipping")},
					{title: "Epoch", expr: byServer("rxvision_recovery_epoch")},
					{title: "Problems", limits: wantZero, expr: byServer("rxvision_recovery_problems")},
				},
			}},
		}},
		{"Is the backup written?", []line{
			{
				graph{
					title: "Lag", help: "Changes of this age would be lost with the site.", unit: units.Seconds, limits: lagLimits,
					queries: serverQuery("rxvision_recovery_lag_seconds"),
				},
				graph{
					title: "Backlog", help: "Log that the backup lacks.", unit: units.BytesIEC,
					queries: serverQuery("rxvision_recovery_lag_bytes"),
				},
			},
			{
				graph{
					title: "Bucket failures", help: "Failed requests to the bucket, by cause.",
					unit: units.RequestsPerSecond, stacked: true,
					queries: []query{{"{{cause}}", sumBy("cause", rate("rxvision_recovery_bucket_failures_total"))}},
				},
				graph{
					title: "Upload rate", help: "Everything includes snapshots and models.", unit: units.BytesPerSecondSI,
					queries: []query{
						{"everything", "sum(" + rate("rxvision_recovery_stored_bytes_total") + ")"},
						{"log", "sum(" + rate("rxvision_recovery_shipped_bytes_total") + ")"},
					},
				},
			},
		}},
		{"Does it restore?", []line{
			{
				stat{
					title: "Failed checks", help: "Checks that failed in the last drill.", limits: wantZero,
					expr: "max(rxvision_recovery_drill_failed_checks)",
				},
				stat{
					title: "Loss in the drill", help: "How far the restored state was behind the live region.",
					unit: units.Seconds, limits: lagLimits,
					expr: "max(rxvision_recovery_drill_loss_seconds)",
				},
				stat{
					title: "Duration of the drill", help: "Time to restore and check the backup.", unit: units.Seconds,
					expr: "max(rxvision_recovery_drill_duration_seconds)",
				},
				stat{
					title: "Oldest database dump", help: "Age of the newest dump of the database that is furthest behind.",
					unit: units.Seconds, limits: above(hour/2, hour), age: true,
					expr: "max(time() - " + maxBy("database", "rxvision_recovery_database_dump_timestamp_seconds") + ")",
				},
			},
			{
				graph{
					title: "Age of archives", help: "The age drops with each archive. It should stay below twice the interval.",
					unit: units.Seconds,
					queries: []query{
						{"age", "time() - max(rxvision_archive_last_success_timestamp_seconds > 0)"},
						{"interval", "max(rxvision_archive_interval_seconds)"},
					},
				},
				graph{
					title: "Archive failures", help: "Failed attempts in ten minutes to write an archive or to delete old ones.",
					queries: []query{{"failures", "round(sum(increase(rxvision_archive_failures_total[10m])))"}},
				},
			},
		}},
	},
}
