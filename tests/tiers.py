"""Decides which command runs each test.

- `quick` (`make test`) needs neither root nor system packages.
- `system` (`make test-system`) has the other tests of CI.
- `long` (`make nightly`) has the tests marked `soak`, and those in SLOW_TESTS. `make release-check` runs the ones in
  RELEASE_STEPS.

The tables map a file below tests/ to names of tests. A name without parameters stands for all its cases, and `*`
matches any text.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from functools import cache

from tests.support.paths import ROOT

Table = Mapping[str, tuple[str, ...]]
TIERS = ("quick", "system", "long")
SYSTEM_MARKERS = {"system", "root", "processes"}

# Files without quick tests. The quick tier does not import them, because their libraries may be absent.
SYSTEM_FILES = (
    "chaos/*",
    "compat/*",
    "deploy/*",
    "e2e/*",
    "client/test_client_packaging.py",
    "client/test_client_trainers.py",
    "node/backup/*",
    "node/cli/test_cli_completion.py",
    "node/cli/test_cli_service.py",
    "node/dashboard/test_browser.py",
    "node/mirror/test_mirror_sending.py",
    "node/objectstore/*",
    "node/transfer/*",
    "node/transports/*",
)

# Tests whose subject is a deadline in real time. They run one at a time, while no other test uses the cores.
DEADLINE_TESTS: Table = {
    "chaos/test_self_play_loop.py": ("test_a_notice_of_five_seconds_*",),
    "chaos/test_spot_soak.py": ("test_final_flushes_save_everything_that_fits_and_report_exactly_the_rest",),
    "deploy/test_spot_bootstrap.py": ("*",),
    "e2e/test_faults.py": ("test_the_flush_deadline_is_met_when_peers_accept_nothing",),
    "e2e/test_spot.py": ("*",),
    "protocol/test_planning.py": ("test_one_placement_among_fifty_nodes_takes_at_most_200_microseconds",),
}

# Slow tests of features that a test in CI also covers: other stores, trainers, deployments, releases, seeds and faults.
SLOW_TESTS: Table = {
    "chaos/test_blackbox.py": ("test_the_best_checkpoint_survives_each_mistake_of_a_trainer",),
    "chaos/test_kills.py": ("test_a_dozen_kills_lose_no_accepted_artifact",),
    "chaos/test_live_races.py": (
        "test_every_snapshot_of_a_watched_database_is_a_recent_commit[truncate-*]",
        "test_every_snapshot_of_a_watched_database_is_a_recent_commit[persist-*]",
        "test_every_snapshot_of_a_watched_database_is_a_recent_commit[memory-*]",
        "test_every_snapshot_of_a_watched_database_is_a_recent_commit[off-*]",
        "test_every_snapshot_of_a_watched_database_is_a_recent_commit[exclusive*]",
    ),
    "chaos/test_run_disk_use.py": ("test_disk_use_is_bounded_after_fifteen_saves_and_five_attempts",),
    "chaos/test_run_on_several_hosts.py": (
        "test_a_job_that_loses_a_host_mid_save_ends_with_the_weights_of_an_uninterrupted_one",
    ),
    "chaos/test_run_preemptions.py": (
        "test_a_preempted_trainer_ends_with_the_weights_of_an_uninterrupted_one[hugging_face-*]",
        "test_a_preempted_trainer_ends_with_the_weights_of_an_uninterrupted_one[with_lightning-*]",
    ),
    "chaos/test_run_programs.py": ("test_a_program_continues_from_its_last_durable_step",),
    "chaos/test_run_rollback.py": (
        "test_the_printed_command_recovers_a_checkpoint_that_transformers_ignored_for_ten_saves",
    ),
    "chaos/test_spot_soak.py": ("test_artifacts_with_two_receipts_survive_the_kill_of_their_node",),
    "chaos/test_spot_storm.py": (
        "test_additional_failures_of_persistent_machines_are_reported_with_their_possible_cost",
        "test_a_storm_loses_nothing_durable_and_is_repaired_within_three_minutes[2]",
        "test_a_storm_loses_nothing_durable_and_is_repaired_within_three_minutes[3]",
        "test_a_storm_loses_nothing_durable_and_is_repaired_within_three_minutes[4]",
    ),
    "chaos/test_transfer_kills.py": ("test_everything_arrives_intact_after_four_kills",),
    "client/test_client_faults.py": (
        "test_the_client_works_with_an_agent_of_the_first_release",
        "test_a_notebook_joins_starts_and_stops_an_agent",
    ),
    "client/test_client_packaging.py": (
        "test_the_bundle_has_both_complete_wheels_and_they_share_no_file",
        "test_pip_installs_one_package_from_git_and_importing_it_loads_nothing",
    ),
    "client/test_client_trainers.py": (
        "test_a_real_trainer_resumes_on_a_new_node_after_its_node_dies",
        "test_ranks_without_a_shared_disk_store_complete_checkpoints",
        "test_resume_falls_back_right_after_the_only_holder_of_a_later_checkpoint_dies",
        "test_the_trainers_node_evicts_checkpoints_that_the_trainer_deleted[False]",
    ),
    "compat/test_agents_released.py": (
        "test_checkpoints_in_a_half_upgraded_cluster_and_after_a_rollback",
        "test_a_checkpoint_is_replicated_file_by_file_after_a_restart_while_the_older_agents_are_down",
        "test_a_cluster_is_upgraded_in_halves_and_one_node_is_rolled_back[77f4cbb]",
        "test_a_cluster_is_upgraded_in_halves_and_one_node_is_rolled_back[4df170a]",
        "test_a_cluster_is_upgraded_in_halves_and_one_node_is_rolled_back[679cbc4]",
    ),
    "compat/test_copies_released.py": ("test_a_half_upgraded_fleet_transfers_and_mirrors",),
    "compat/test_shared_configuration.py": ("test_a_half_upgraded_fleet_keeps_its_tokens_and_the_file_from_ansible",),
    "compat/test_simulator_released.py": (
        "test_a_half_upgraded_cluster_violates_no_guarantee[5]",
        "test_a_half_upgraded_cluster_violates_no_guarantee[1]",
    ),
    "compat/test_streams_released.py": (
        "test_streams_reach_an_upgraded_node_and_open_on_a_holder_that_is_upgraded_after_a_kill[8068889]",
        "test_streams_reach_an_upgraded_node_and_open_on_a_holder_that_is_upgraded_after_a_kill[679cbc4]",
    ),
    "deploy/test_helm.py": ("test_the_holders_form_a_cluster_and_a_deleted_pod_continues_in_the_next",),
    "deploy/test_install_line.py": (
        "test_with_wget_and_no_command_the_line_starts_a_named_node",
        "test_the_line_names_the_cause_of_a_failed_download[wget]",
        "test_the_line_names_the_cause_of_a_failed_download[busybox]",
    ),
    "deploy/test_install_sources.py": (
        "test_the_role_picks_the_python_that_matches_the_bundle",
        "test_the_script_picks_the_python_that_matches_the_bundle",
        "test_an_extra_index_configured_on_the_machine_is_not_queried_for_our_package",
    ),
    "deploy/test_recipes.py": ("test_the_start_commands_continue_a_run_on_the_next_rented_machine",),
    "deploy/test_site_refuses.py": ("test_a_new_setting_is_not_distributed_until_every_host_is_upgraded",),
    "deploy/test_slurm.py": ("test_jobs_share_a_node_and_continue_after_a_requeue_or_a_cancellation",),
    "deploy/test_spot_bootstrap.py": ("*",),
    "e2e/test_agreement.py": (
        "test_the_halves_of_a_partition_converge_after_it_heals",
        "test_a_node_that_was_down_converges_after_one_exchange",
    ),
    "e2e/test_alerts.py": ("test_a_run_in_a_bucket_sends_its_own_alerts_before_it_exits",),
    "e2e/test_aria2.py": (
        "test_without_space_for_a_second_file_the_native_transport_is_used",
        "test_the_download_continues_from_the_other_source_when_one_dies",
    ),
    "e2e/test_auto_resume.py": ("test_each_training_call_continues_from_its_own_checkpoint",),
    "e2e/test_broken_transports.py": (
        "test_corrupt_bytes_are_rejected_from_every_transport",
        "test_after_the_source_dies_only_the_missing_part_is_transferred",
        "test_a_disk_that_fills_during_a_transfer_is_reported_and_the_transfer_resumes_later",
    ),
    "e2e/test_bucket_limits.py": ("test_a_rejected_version_is_not_sent_in_a_loop_and_adopt_tells_that_it_is_newer",),
    "e2e/test_buckets.py": (
        "test_another_node_resumes_the_upload_when_the_uploader_dies",
        "test_a_job_that_ends_after_its_last_write_has_its_outputs_in_the_bucket",
        "test_missing_objects_are_reported_and_objects_reported_as_uploaded_exist",
        "test_an_unreachable_bucket_blocks_nothing_and_receives_everything_when_it_is_back",
    ),
    "e2e/test_buckets_single_node.py": (
        "test_files_that_a_job_deletes_or_replaces_are_evicted_once_the_bucket_has_them",
        "test_a_second_run_reuses_the_prefix",
    ),
    "e2e/test_data.py": (
        "test_an_origin_that_dies_mid_transfer_sends_the_rest_after_its_restart",
        "test_a_source_that_dies_mid_transfer_is_replaced_by_another_holder",
    ),
    "e2e/test_dbsearch.py": ("test_a_database_that_only_released_agents_store_is_reported_and_can_be_fetched",),
    "e2e/test_downloads.py": ("test_a_killed_get_of_a_live_database_continues_in_its_destination",),
    "e2e/test_failing_store.py": (
        "test_an_agent_whose_data_directory_fails_exits_with_an_error_and_replicates_after_a_restart",
    ),
    "e2e/test_failover.py": ("test_transfers_fail_over_to_rsync_then_to_a_relay_and_fail_back",),
    "e2e/test_faults.py": (
        "test_a_file_that_changes_during_its_upload_becomes_a_new_version_and_corrupts_no_replica",
        "test_a_full_wal_delays_puts_and_rejects_none",
        "test_a_frozen_node_is_declared_down_and_catches_up",
    ),
    "e2e/test_folder_faults.py": ("test_a_kill_at_any_step_of_an_exchange_leaves_both_versions_intact",),
    "e2e/test_folders.py": (
        "test_newest_means_the_last_checkpoint_whose_data_survives",
        "test_get_continues_with_another_copy_when_its_source_disappears[of one file]",
    ),
    "e2e/test_following.py": ("test_the_saves_of_several_hosts_do_not_pile_up",),
    "e2e/test_full_fleet.py": (
        "test_a_full_fleet_deletes_the_oldest_rotated_checkpoints_for_the_newest[through a hook]",
    ),
    "e2e/test_growing_replica.py": (
        "test_a_reader_always_finds_the_database_while_it_outgrows_its_whole_versions[ro]",
    ),
    "e2e/test_guests.py": ("test_self_play", "test_a_guest_with_a_small_quota_restarts_from_zero_and_goes_back"),
    "e2e/test_large_transfers.py": ("test_a_get_whose_version_is_pruned_returns_the_newer_one",),
    "e2e/test_links.py": (
        "test_a_symlink_to_anything_but_a_file_in_the_root_is_ignored[_to_nothing]",
        "test_a_symlink_to_anything_but_a_file_in_the_root_is_ignored[_in_a_circle]",
    ),
    "e2e/test_live_streams.py": (
        "test_the_commands_for_whole_versions_apply_to_a_stream",
        "test_files_of_a_shared_kind_keep_their_paths_and_survive_the_final_flush",
        "test_the_demo_rebuilds_a_stream_from_each_root_and_notices_a_lost_one",
    ),
    "e2e/test_many_files.py": (
        "test_another_writer_and_an_archive_replace_a_snapshot_without_losing_it",
        "test_a_guest_reads_a_snapshot_and_a_root_that_becomes_shared_gets_archives",
    ),
    "e2e/test_mirrors.py": ("test_a_released_agent_on_either_side_is_reported",),
    "e2e/test_mounts.py": (
        "test_a_live_database_is_streamed_by_its_writers_host_only_and_outlives_the_member_that_stored_it",
        "test_a_shared_root_peer_resumes_the_download_when_the_receiver_dies",
        "test_hosts_that_create_a_store_at_the_same_time_agree_on_its_uuid",
    ),
    "e2e/test_new_user.py": ("test_from_the_first_command_to_uninstalling",),
    "e2e/test_old_roots.py": ("test_a_watch_that_no_peer_stores_is_read_from_its_own_root",),
    "e2e/test_partial_restores.py": ("test_damaged_parts_in_a_bucket",),
    "e2e/test_progress.py": ("test_progress_rises_under_an_egress_limit_and_names_the_limit[pulled]",),
    "e2e/test_quick_start.py": ("test_the_quick_start_finishes_its_run_and_leaves_an_issuer",),
    "e2e/test_ranges.py": ("test_older_agents_serve_and_read_ranges",),
    "e2e/test_real_writers.py": (
        "test_an_orbax_checkpoint_arrives_intact_and_loads",
        "test_a_finished_wandb_run_is_complete",
    ),
    "e2e/test_recovery_advice.py": (
        "test_a_fleet_that_was_off_for_a_hundred_days_starts_again_and_survives_its_first_issuer",
        "test_a_clone_an_unlisted_node_and_a_host_that_never_started",
        "test_the_configuration_and_no_token_survives_a_rotation_that_follows_the_advice",
        "test_an_issuer_with_another_ca_rejoins_without_its_key",
    ),
    "e2e/test_rehearsal.py": (
        "test_the_command_is_not_killed_within_its_first_save",
        "test_a_trainer_that_starts_over_fails",
        "test_a_killed_rehearsal_leaves_no_process_and_keeps_every_file",
    ),
    "e2e/test_restarting.py": ("test_sigterm_during_a_restart_still_runs_the_final_flush",),
    "e2e/test_run.py": (
        "test_the_workers_of_torchrun_save_on_a_notice",
        "test_one_keeper_is_enough_for_rented_machines_that_replace_each_other[False]",
        "test_a_writer_that_was_replaced_while_it_was_frozen_stops",
        "test_a_laptop_that_only_dials_out_keeps_the_run_of_a_rented_machine",
    ),
    "e2e/test_run_bucket_history.py": (
        "test_a_checkpoint_survives_a_restart_from_zero_and_the_run_goes_back_to_it",
        "test_another_machine_holds_a_snapshot_of_a_live_run",
        "test_another_machine_sees_a_run_and_its_output_and_restores_one_file",
    ),
    "e2e/test_run_choice.py": (
        "test_a_descendant_is_newer_than_its_ancestor_but_a_restart_is_not[fleet-abcd]",
        "test_a_declined_checkpoint_is_kept_when_it_is_overwritten[fleet-]",
        "test_a_command_that_prefers_another_checkpoint_is_protected_silently[fleet-ckpt_2*]",
        "test_a_restart_that_reads_old_checkpoints_does_not_displace_the_newest[fleet-<*]",
    ),
    "e2e/test_run_health.py": ("test_a_run_says_at_its_first_save_that_the_default_limit_is_too_low",),
    "e2e/test_run_hosts.py": (
        "test_a_job_that_ignores_its_checkpoint_is_rolled_back_with_the_printed_command",
        "test_hosts_agree_on_files_of_their_own_and_copy_those_that_only_the_first_writes",
        "test_a_host_that_starts_again_stops_the_other",
        "test_under_a_launcher_each_rank_has_a_wrapper_and_hosts_may_share_the_directory",
        "test_an_interrupted_restore_continues_within_a_file[True-fleet]",
    ),
    "e2e/test_run_inputs.py": (
        "test_a_run_without_a_snapshot_keeps_its_versions_and_a_deleted_one_does_not",
        "test_the_command_does_not_start_without_its_inputs_or_with_inputs_among_its_outputs",
        "test_a_second_guest_gets_a_large_input_that_was_rewritten_on_the_only_node",
    ),
    "e2e/test_run_late_finish.py": (
        "test_removing_a_lost_node_finishes_only_the_runs_that_succeeded_and_are_unchanged",
    ),
    "e2e/test_run_local_files.py": (
        "test_an_attempt_is_killed_with_its_agent[*-after-1000]",
        "test_an_attempt_is_killed_with_its_agent[*-before-0900]",
        "test_a_volume_outlives_its_data_directory[*-rollback-*]",
    ),
    "e2e/test_run_logs.py": (
        "test_a_guests_traceback_is_kept_and_its_merges_are_no_regression",
        "test_a_bucket_keeps_the_output_of_each_machine",
    ),
    "e2e/test_run_lost_copies.py": (
        "test_a_job_sends_a_lost_share_again_before_it_exits",
        "test_a_run_uploads_again_what_its_bucket_has_lost",
    ),
    "e2e/test_run_other_runs.py": ("test_the_saves_of_a_deleted_run_are_not_inherited",),
    "e2e/test_run_resuming.py": (
        "test_a_bucket_keeps_every_directory",
        "test_a_directory_that_is_overwritten_without_a_read_is_not_resumed",
    ),
    "e2e/test_safe.py": ("test_when_machines_shut_down_one_by_one_the_last_is_not_safe",),
    "e2e/test_shares.py": (
        "test_an_ssh_backup_has_a_whole_checkpoint_that_another_node_adopts",
        "test_a_bucket_keeps_whole_checkpoints_that_another_node_adopts",
    ),
    "e2e/test_snapshot_sync.py": (
        "test_a_new_node_gets_all_rows_although_its_peer_and_then_the_node_are_killed",
        "test_a_new_node_whose_disk_fills_reports_it_and_resumes_once_there_is_space",
        "test_rows_are_synced_one_by_one_with_a_released_agent",
    ),
    "e2e/test_speculative.py": (
        "test_release_0_2_gets_raw_chunks_from_the_origin_while_new_nodes_compress_and_forward",
        "test_a_released_agent_receives_the_file_by_a_normal_transfer",
        "test_a_deleted_file_leaves_no_speculative_data_and_an_unwatched_one_is_never_sent",
    ),
    "e2e/test_spot.py": (
        "test_a_second_signal_ends_the_wait_for_a_last_checkpoint",
        "test_a_stalled_peer_neither_delays_the_exit_nor_loses_the_artifacts_offered_to_it",
        "test_a_dead_peer_causes_no_loss",
        "test_a_second_signal_exits_immediately_and_loses_nothing_accepted",
        "test_two_simultaneous_signals_count_as_one",
        "test_a_warning_signal_from_the_scheduler_makes_the_agent_flush_and_exit",
        "test_an_aws_instance_that_resumes_still_has_a_running_agent",
    ),
    "e2e/test_stream_backups.py": (
        "test_a_fleet_backs_up_a_stream_and_another_restores_it_from_ssh_and_from_a_disk",
        "test_a_live_database_costs_few_requests_and_is_a_plain_file_too",
    ),
    "e2e/test_stream_history.py": ("test_a_directory_can_be_fetched_as_it_was_before_most_files_were_deleted",),
    "e2e/test_swarm.py": (
        "test_a_broadcast_survives_receivers_that_die_mid_transfer",
        "test_a_source_that_is_killed_halfway_resumes_after_its_restart",
        "test_killing_one_receiver_halfway_does_not_affect_the_other",
    ),
    "e2e/test_trainer_space.py": (
        "test_a_hook_makes_no_copy_on_a_small_disk[True]",
        "test_saves_that_wait_for_their_upload_give_way[3.5-False-64 MiB]",
        "test_saves_that_wait_for_their_upload_give_way[3.5-True-1 MiB]",
        "test_a_share_may_have_more_files_than_a_request_can_name[True]",
        "test_a_hook_holds_a_directory_with_symlinks[True]",
    ),
    "e2e/test_transfer.py": (
        "test_other_nodes_take_over_from_a_dead_node_although_the_command_died_with_it",
        "test_a_released_node_is_unaffected_and_is_reported",
        "test_no_file_is_skipped_when_nodes_see_different_listings",
        "test_the_failures_of_all_nodes_are_listed_and_retried",
        "test_files_of_a_shared_directory_that_only_one_node_sees_are_transferred",
        "test_uploads_respect_the_egress_limit_of_their_node[nodes1]",
    ),
    "e2e/test_verdict.py": ("test_an_old_file_that_was_moved_into_an_incomplete_replica_is_not_safe[optimizer*]",),
    "e2e/test_watching.py": ("test_disk_use_and_manifests_stay_flat",),
    "e2e/test_weights.py": (
        "test_released_agents_receive_and_send_weights_without_deltas",
        "test_a_later_save_transfers_a_small_fraction_of_its_bytes[3-*]",
        "test_a_later_save_transfers_a_small_fraction_of_its_bytes[4-*]",
    ),
    "meta/test_packaging.py": (
        "test_a_module_on_pythonpath_does_not_hide_the_agents_packages[protocol.py]",
        "test_a_module_on_pythonpath_does_not_hide_the_agents_packages[simulations*]",
    ),
    "node/api/test_api_errors.py": ("test_arbitrary_arguments_raise_only_bad_request_errors",),
    "node/backup/test_backup.py": (
        "test_a_deletion_is_indexed_in_a_line_that_older_releases_skip",
        "test_shasum_of_macos_suffices_and_a_host_without_a_hash_tool_is_an_error",
        "test_a_name_with_a_backslash_is_verified_too",
        "test_warnings_of_a_login_script_do_not_break_verification",
        "test_an_rsync_that_does_not_escape_remote_paths_finds_the_same_directory",
        "test_a_very_large_index_is_read_completely",
        "test_a_truncated_index_line_does_not_corrupt_the_next",
        "test_a_file_deleted_during_the_backup_does_not_block_the_others",
        "test_sha256_is_used_if_the_host_lacks_b3sum",
    ),
    "node/bulk/test_block_delta.py": ("test_comparing_stops_if_the_base_has_little_in_common",),
    "node/bulk/test_bulk.py": ("test_two_thousand_small_artifacts_use_one_stream_and_are_stored_in_batches",),
    "node/bulk/test_fetch_property.py": ("test_published_bytes_are_correct_after_any_source_disk_and_restart_faults",),
    "node/bulk/test_folder_delta.py": (
        "test_files_that_only_moved_in_the_archive_are_not_sent[a file in each chunk]",
        "test_files_that_only_moved_in_the_archive_are_not_sent[a file is gone]",
        "test_files_that_only_moved_in_the_archive_are_not_sent[a file is new]",
    ),
    "node/config/test_config.py": ("test_any_tree_of_settings_raises_nothing_but_a_configuration_error",),
    "node/dashboard/test_browser.py": ("test_a_single_node_is_safe_once_a_bucket_has_everything",),
    "node/ingest/test_checkpoint_formats.py": ("test_a_pickle_that_exceeds_the_resource_limits_is_refused[time]",),
    "node/ingest/test_reset_detection.py": ("test_any_remaining_sampled_row_is_found_whatever_its_names_and_values",),
    "node/ingest/test_size_limits.py": (
        "test_a_directory_arrives_with_more_large_files_than_its_record_lists",
        "test_the_index_of_a_larger_job_gets_more_memory",
    ),
    "node/mirror/test_mirror_rules.py": ("test_ten_thousand_random_paths_are_ignored_as_git_says",),
    "node/objectstore/test_bucket_copy.py": ("*[az]", "*[az-*]", "*[gs]"),
    "node/objectstore/test_buckets.py": (
        "*[az]",
        "test_an_upload_is_found_where_encryption_hides_the_md5s[gs]",
        "test_parts_of_another_version_are_not_reused_and_are_cleaned_up[gs]",
    ),
    "node/objectstore/test_buckets_tls.py": ("test_transfers_work_over_tls_and_a_proxy_and_only_with_trusted_servers",),
    "node/objectstore/test_store_contract.py": (
        "test_a_real_server_keeps_the_contract",
        "test_an_imitated_store_keeps_the_contract",
        "test_a_store_that_allows_few_parts_gets_larger_ones",
    ),
    "node/pki/test_join.py": ("test_a_silent_joiner_is_disconnected[half a body]",),
    "node/transfer/test_transfer.py": (
        "test_a_change_that_keeps_size_and_mtime_is_sent",
        "test_a_directory_round_trips_through_azure",
    ),
    "node/transports/test_transports_rsync.py": ("test_cancelling_a_fetch_kills_its_programs_at_once",),
    "node/watch/test_many_parts.py": ("test_a_directory_that_gains_one_file_per_snapshot_stays_below_the_limit",),
    "protocol/core/test_save_history.py": ("test_an_hour_and_a_day_older_checkpoint_stay_with_all_their_directories",),
    "protocol/core/test_withdrawals.py": (
        "test_no_retracted_holding_returns_even_if_retractions_are_deleted_at_once[half-upgraded]",
        "test_no_retracted_holding_returns_even_if_retractions_are_deleted_at_once[nfs-fleet]",
        "test_no_retracted_holding_returns_even_if_retractions_are_deleted_at_once[swarm]",
        "test_the_number_of_rows_does_not_grow_with_the_number_of_saves",
    ),
    "protocol/test_catalog_cache.py": ("test_the_cache_equals_the_manifest_after_any_history",),
    "protocol/test_removals.py": ("test_removing_versions_breaks_no_promise_whatever_fails",),
    "protocol/test_swim.py": ("test_nodes_that_stall_for_five_seconds_are_never_thought_dead",),
    "simulations/test_determinism.py": ("test_no_trace_depends_on_the_hash_seed",),
    "simulations/test_simulator.py": (
        "test_a_seed_that_found_a_bug_stays_clean",
        "test_no_promise_is_broken_and_every_fault_occurs[crash-8]",
        "test_no_promise_is_broken_and_every_fault_occurs[disk-full-4]",
    ),
    "simulations/test_simulator_large.py": ("test_a_large_cluster_agrees",),
    "simulations/test_simulator_runs.py": (
        "test_no_seed_breaks_a_rule_and_trainers_and_users_do_everything",
        "test_disk_use_and_rows_are_flat_over_1000_saves_and_50_attempts",
    ),
    "simulations/test_simulator_safety.py": (
        "test_no_seed_breaks_a_rule",
        "test_the_simulator_emits_every_event_of_the_core",
        "test_every_command_succeeds_in_some_seed",
        "test_every_fault_occurs_in_some_seed",
        "test_nodes_and_groups_are_destroyed_after_a_yes",
        "test_every_rule_of_deletion_deletes_something",
        "test_a_cloned_disk_with_space_does_not_count_while_its_twin_is_full",
        "test_a_replication_settles_on_a_node_whose_root_was_replaced",
        "test_a_checkpoint_stays_expired_when_its_writer_is_replaced",
        "test_the_oracle_accepts_a_loss_after_faults_destroy_all_holders[the origin cannot write its file]",
    ),
    "simulations/test_simulator_shards.py": (
        "test_no_seed_breaks_a_rule_and_jobs_die_resume_and_save_steps_again",
        "test_the_best_progress_survives_jobs_that_start_from_zero",
    ),
    "simulations/test_simulator_sizes.py": (
        "test_a_guest_saves_105_gb_every_half_hour_for_a_day",
        "test_eight_hosts_save_912_gb_until_the_holders_are_full",
        "test_an_uplink_that_carries_a_third_of_the_saves_wastes_little",
        "test_a_member_sends_a_save_about_once_to_its_two_holders",
        "test_history_gives_way_at_a_quota_of_three_and_a_half_saves",
        "test_a_small_disk_behind_a_slow_uplink_costs_saves_and_not_the_trainer[3.5-*]",
    ),
    "simulations/test_simulator_streams.py": (
        "test_no_seed_breaks_a_rule_and_writers_move_fork_restart_and_are_deleted",
    ),
    "simulations/test_simulator_weights.py": ("test_no_promise_is_broken_and_every_failure_mode_occurs[swarm-*]",),
    "simulations/test_what_if.py": (
        "test_a_swarm_of_seeds_breaks_no_promise",
        "test_a_scenario_breaks_no_promise_and_has_its_faults[spot-storm]",
        "test_a_scenario_breaks_no_promise_and_has_its_faults[nfs-fleet]",
        "test_a_scenario_breaks_no_promise_and_has_its_faults[deletes]",
        "test_a_scenario_breaks_no_promise_and_has_its_faults[rolling-restart]",
        "test_a_scenario_breaks_no_promise_and_has_its_faults[flaky-wan]",
        "test_the_text_output_lists_losses_and_remedies",
        "test_sampling_a_run_does_not_change_it",
        "test_the_example_fleet_survives_its_ephemeral_hosts",
    ),
    "storage/test_catalog_histories.py": ("test_both_catalogs_agree_after_any_history",),
    "storage/test_hard_links.py": ("test_hard_links_left_by_a_crash_are_removed_after_replication",),
    "storage/test_power_loss_store.py": ("test_many_files_published_at_once_are_all_there",),
    "storage/test_staging.py": ("test_a_call_that_fails_while_bytes_arrive_loses_nothing_and_the_next_one_works[5]",),
    "storage/test_wal_faults.py": (
        "test_a_fault_at_any_call_loses_only_the_reported_group[*-5-1]",
        "test_a_fault_at_any_call_loses_only_the_reported_group[*-28-3]",
    ),
}

# The long tests of each step of `make release-check`. The steps start in this order.
RELEASE_STEPS: Mapping[str, Table] = {
    "kills": {
        "chaos/test_live_kills.py": ("test_databases_survive_a_thousand_kills",),
        "chaos/test_kills.py": ("test_two_hundred_kills_*",),
        "chaos/test_live_races.py": ("*",),
        "chaos/test_checkpoint_kills.py": ("*",),
        "chaos/test_mirror_kills.py": ("*",),
        "chaos/test_spot_soak.py": ("*_two_hundred_*",),
        "chaos/test_transfer_kills.py": ("*_two_hundred_kills",),
        "e2e/test_many_files.py": ("*_survive_kills_*",),
    },
    "blackbox": {"chaos/test_blackbox.py": ("*",)},
    "trainers": {
        "chaos/test_run_programs.py": ("test_a_program_continues_*",),
        "chaos/test_run_program_results.py": ("*",),
        "client/test_client_trainers.py": ("test_a_real_trainer_*",),
        "e2e/test_auto_resume.py": ("*",),
    },
    "self-play": {
        "chaos/test_self_play_loop.py": ("*",),
        "compat/test_self_play_released.py": ("*",),
    },
    "upgrades": {
        "compat/test_runs_released.py": ("*",),
        "e2e/test_token_roles.py": ("test_an_older_issuer_*",),
        "client/test_client_faults.py": ("*_first_release",),
        "compat/test_agents_released.py": ("*",),
        "compat/test_copies_released.py": ("*",),
        "compat/test_shared_configuration.py": ("*",),
        "compat/test_simulator_released.py": ("*",),
        "compat/test_streams_released.py": ("*",),
        "e2e/test_another_token.py": ("*_released_*",),
        "e2e/test_dbsearch.py": ("*_released_*",),
        "e2e/test_mirrors.py": ("*_released_*",),
        "e2e/test_ranges.py": ("test_older_agents_*",),
        "e2e/test_released_roots.py": ("*",),
        "e2e/test_retired.py": ("test_the_last_release_*", "*[old *]"),
        "e2e/test_snapshot_sync.py": ("*_released_*",),
        "e2e/test_speculative.py": ("*_release*",),
        "e2e/test_transfer.py": ("*_released_*",),
        "e2e/test_weights.py": ("*_released_*",),
    },
    "preemptions": {
        "chaos/test_run_on_several_hosts.py": (
            "test_a_hundred_destructions[*-on-2]",
            "test_a_hundred_destructions[sync-on-4]",
        ),
        "chaos/test_run_preemptions.py": ("test_a_hundred_preemptions",),
    },
    "generated": {"chaos/test_generated_programs.py": ("*",)},
}
NO_STEP = "other"


@cache
def is_system_file(file: str) -> bool:
    return any(fnmatchcase(file, pattern) for pattern in SYSTEM_FILES)


@cache
def may_have_system_tests(file: str) -> bool:
    """Decide from its text whether the system tier must import a test file. If not, the quick tier runs it."""
    if is_system_file(file) or file in DEADLINE_TESTS:
        return True
    source = (ROOT / "tests" / file).read_text()
    return any(f"mark.{marker}" in source for marker in SYSTEM_MARKERS)


def matches(test: str, pattern: str) -> bool:
    function = test.partition("[")[0]
    literal_brackets = pattern.replace("[", "[[]")
    return fnmatchcase(test, literal_brackets) or fnmatchcase(function, literal_brackets)


def is_listed(table: Table, file: str, test: str) -> bool:
    return any(matches(test, pattern) for pattern in table.get(file, ()))


def step_of(file: str, test: str) -> str:
    return next((step for step, table in RELEASE_STEPS.items() if is_listed(table, file, test)), NO_STEP)


def tier_of(file: str, test: str, markers: Collection[str]) -> str:
    if "soak" in markers or is_listed(SLOW_TESTS, file, test):
        return "long"
    if is_system_file(file) or SYSTEM_MARKERS.intersection(markers) or is_listed(DEADLINE_TESTS, file, test):
        return "system" if may_have_system_tests(file) else "quick"
    return "quick"
