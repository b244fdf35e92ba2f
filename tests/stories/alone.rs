//! The stories that need the machine to themselves, because they measure time or load, or compute for
//! seconds.
//!
//! Tests start in the order of their names. Under one name, these run in a row; scattered among the
//! others, each would first wait for all running stories to end.

macro_rules! alone {
    ($($file:ident::$story:ident,)*) => {$(
        #[test]
        fn $story() {
            let _machine = izar_tests::exclusive();
            crate::$file::$story();
        }
    )*};
}

alone! {
    embeddings::a_newcomer_gets_a_model_for_embeddings_beside_the_one_for_chats,
    gpu_health::every_fault_fences_without_any_client_noticing,
    idle::an_idle_cluster_uses_almost_no_cpu_time_and_ends_on_ctrl_c,
    openai_client::the_real_openai_client_gets_answers_and_its_own_exceptions,
    overload::requests_that_cannot_finish_in_time_are_refused_and_abandoned_ones_make_room,
    real_model::a_pulled_model_is_served_within_one_percent_of_its_quality,
    real_model::the_small_model_knows_the_capital_of_france,
    sampling::answers_have_the_requested_form_number_and_probabilities,
    shared_prefixes::a_computed_prefix_is_reused_on_either_of_two_agents,
    slow_workers::a_worker_far_slower_than_its_peer_is_taken_out_of_service_without_any_error,
    workers_killed::an_answer_of_a_worker_that_hangs_in_a_step_continues_in_another,
}
