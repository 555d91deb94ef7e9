"""The forms of the fleet test: their machines, and their steps in order."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.stress.fleet import sequence, upgrade, usage
from tests.stress.fleet.fleet import Fleet

MACHINES = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta")  # in the order of their addresses


@dataclass(frozen=True, slots=True)
class Form:
    steps: tuple[Callable[[Fleet], None], ...]
    hosts: tuple[str, ...] = MACHINES[:5]  # taken from the guide's hosts file
    spare: tuple[str, ...] = ("zeta", "eta")
    with_systemd: tuple[str, ...] = ("alpha", "beta", "gamma", "delta", "zeta")
    needs_released: bool = False  # it installs the last release's bundle


REALISTIC_SETUP = (
    sequence.the_hosts_file_is_that_of_the_replaced_system,
    sequence.one_root_is_named_relative_to_its_nodes_folder,
    sequence.one_host_opens_a_folder_to_mirrors,
    sequence.one_host_has_an_older_python_as_python3,
)
INSTALLED_UNIT = (
    sequence.the_unit_is_what_systemd_calls_safe,
    sequence.an_agent_with_a_root_of_its_own_sees_the_locks_of_other_users,
    sequence.a_mirror_reaches_the_workspace_and_that_folder_through_the_unit,
)
LOGIN_USERS_WORK = (
    usage.a_trainer_merges_the_games_and_the_rental_is_lost,
    usage.a_run_in_a_home_directory_continues_on_a_host_without_systemd,
    usage.a_new_machine_replaces_the_rental_and_the_loop_goes_on,
)
SHORT = (
    *REALISTIC_SETUP,
    usage.the_hosts_file_describes_a_self_play_fleet,
    usage.one_listed_rental_is_down,
    sequence.the_page_installs_the_hosts_that_answer,
    *INSTALLED_UNIT,
    usage.the_login_user_has_an_unchanged_account_and_gives_up_sudo,
    usage.a_rental_joins_through_the_spot_script_and_the_loop_starts,
    *LOGIN_USERS_WORK,
    usage.the_players_stop_and_no_game_is_missing,
)
UPGRADE = (
    usage.the_hosts_file_describes_a_self_play_fleet,
    upgrade.the_released_playbook_installs_the_fleet,
    upgrade.a_rental_joins_through_the_released_script_and_the_loop_starts,
    usage.one_listed_rental_is_down,
    upgrade.the_hosts_that_answer_are_upgraded_and_keep_their_accounts,
    upgrade.a_later_run_upgrades_the_host_that_was_absent,
    upgrade.the_rental_ends_with_a_notice_and_its_successor_has_the_new_release,
    upgrade.the_page_switches_the_agents_to_the_login_user,
    upgrade.an_own_playbook_installs_the_listed_rental,
    usage.the_login_user_has_an_unchanged_account_and_gives_up_sudo,
    *LOGIN_USERS_WORK,
    upgrade.a_run_on_a_rental_that_vanishes_continues_on_a_switched_host,
    usage.the_players_stop_and_no_game_is_missing,
)
FULL = (
    *REALISTIC_SETUP,
    sequence.the_page_takes_five_addresses_to_a_verified_cluster,
    *INSTALLED_UNIT,
    sequence.run_again_it_changes_nothing,
    sequence.another_users_file_is_not_taken_while_it_is_written,
    sequence.a_changed_hosts_file_is_taken_up_without_a_restart,
    sequence.an_upgrade_under_load_loses_nothing,
    sequence.a_bad_release_stops_at_the_first_host_and_goes_back,
    sequence.the_status_of_the_fleet_is_one_line_a_host,
    sequence.a_rollback_returns_to_the_release_before,
    sequence.a_drained_node_stops_and_nothing_depends_on_it,
    sequence.a_killed_agent_is_started_again,
    sequence.an_agent_that_ended_by_itself_is_started_again,
    sequence.a_hung_agent_is_started_again,
    sequence.certificates_and_the_authority_are_replaced_while_all_goes_on,
    sequence.what_all_have_lost_comes_back_from_outside,
    sequence.a_removed_node_is_not_expected_any_more,
    sequence.the_only_issuer_is_lost_and_replaced_and_its_copies_are_restored,
    sequence.new_nodes_join_by_playbook_and_by_hand,
    sequence.prometheus_discovers_every_node,
)
FORMS = {
    "short": Form(
        SHORT,
        hosts=("alpha", "gamma", "epsilon"),
        spare=("beta", "eta", "theta"),
        with_systemd=("alpha", "gamma"),
    ),
    "upgrade": Form(
        UPGRADE,
        hosts=("alpha", "gamma", "delta", "epsilon"),
        spare=("beta", "zeta", "eta", "theta"),
        with_systemd=("alpha", "gamma", "delta"),
        needs_released=True,
    ),
    "full": Form(FULL),
    "up": Form((sequence.the_page_takes_five_addresses_to_a_verified_cluster,)),
}
